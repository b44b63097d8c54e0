/** Parts of SQL whose repetition could make a reader of statements take quadratic time. */
export const REPEATED_PARTS: readonly string[] = [
  'SELECT n FROM a UNION ',
  '(SELECT n FROM ',
  '/* ',
  '$a$ $b',
  "'\\",
  "E'\\'",
  'SET STATEMENT a FOR ',
  'BEGIN NOT ATOMIC ',
  'FOR  ',
  '; ',
  ' ',
  'a',
];

/**
 * Draws the page, and keeps the keyboard's focus in it. A browser drops the focus when its element is removed or moved, and the
 * next Tab or `j` would start from the top.
 *
 * @param left - the address of a lock that the visitor has just left. Its link gets the focus back.
 */
export function keepingFocus(draw: () => void, left?: string): void {
  const before = document.activeElement;
  draw();
  if (before === document.body || document.activeElement !== document.body) return;
  const address = left ?? before?.getAttribute('href');
  const links = [...document.querySelectorAll<HTMLElement>('.card a')];
  const link = links.find((each) => each.getAttribute('href') === address);
  // An update that the visitor didn't ask for must not scroll.
  (link ?? document.querySelector('h1'))?.focus({ preventScroll: left === undefined });
}

import ts from 'typescript';
import { pagesIn } from './links';
import { ROOT, snippetsOf } from './page';

const SNIPPETS = pagesIn(ROOT, 'docs')
  .flatMap(snippetsOf)
  .filter(({ code }) => code.includes('process.env'));

/** The variables that a file reads while it is imported. */
function readAtImport(node: ts.Node): readonly string[] {
  if (ts.isFunctionLike(node) || ts.isPropertyDeclaration(node)) return [];
  return node.getText() === 'process.env'
    ? [node.parent.getText()]
    : node.getChildren().flatMap(readAtImport);
}

it('reads no variable for a module before .env is loaded', () => {
  const early = SNIPPETS.filter(({ code }) => /Module\.forRoot|@Module|@Injectable/.test(code)).flatMap(
    ({ name, code }) => {
      const [beforeLoading] = code.split(/ConfigModule\.forRoot|process\.loadEnvFile/);
      const file = ts.createSourceFile('page.ts', beforeLoading, ts.ScriptTarget.Latest, true);
      return readAtImport(file).map((variable) => `${name}: ${variable}`);
    },
  );
  expect(SNIPPETS).not.toEqual([]);
  expect(early).toEqual([]);
});

it('falls back to no address if a variable is missing', () => {
  expect(SNIPPETS.filter(({ code }) => /(\?\?|\|\|) '\w+:\/\//.test(code))).toEqual([]);
});

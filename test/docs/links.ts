/** Follows the links of Markdown files. Each `document` is an absolute path. */
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import MarkdownIt, { type Token } from 'markdown-it';

const markdown = new MarkdownIt();

/** The pages that the package ships, relative to the folder. */
export function manualIn(folder: string): readonly string[] {
  return ['README.md', 'README.ko.md', ...pagesIn(folder, 'docs')];
}

/** The pages in a folder and below it, without those that `npm run docs` installs or copies. */
export function pagesIn(top: string, folder: string): readonly string[] {
  return readdirSync(join(top, folder), { withFileTypes: true }).flatMap((entry) => {
    const path = `${folder}/${entry.name}`;
    if (!entry.isDirectory()) return path.endsWith('.md') ? path : [];
    return /^docs\/(\.|node_modules$|pages$)/.test(path) ? [] : pagesIn(top, path);
  });
}

export function deadLinksOf(document: string): readonly string[] {
  return linksOf(document).filter((link) => !leadsSomewhere(document, link));
}

function leadsSomewhere(document: string, link: string): boolean {
  if (/^[a-z]+:/.test(link)) return true;
  const { file, anchor } = targetOf(document, link);
  if (!existsSync(file)) return false;
  return anchor === undefined || !file.endsWith('.md') || anchorsOf(file).has(anchor);
}

export function targetOf(
  document: string,
  link: string,
): { readonly file: string; readonly anchor: string | undefined } {
  const [path = '', anchor] = decodeURIComponent(link).split('#', 2);
  return { file: path === '' ? document : join(dirname(document), path), anchor };
}

export function linksOf(document: string): readonly string[] {
  return inlineOf(document).flatMap((token) => [
    ...(token.type === 'link_open' ? [String(token.attrGet('href'))] : []),
    ...(token.type === 'image' ? [String(token.attrGet('src'))] : []),
  ]);
}

function inlineOf(document: string): readonly Token[] {
  return tokensOf(document).flatMap(({ children }) => children ?? []);
}

/** As GitHub makes them: the second heading of a name has `-1` behind it. */
function anchorsOf(document: string): ReadonlySet<string> {
  const tokens = tokensOf(document);
  const anchors = new Set<string>();
  for (const [at, { type }] of tokens.entries()) {
    if (type !== 'heading_open') continue;
    const text = (tokens[at + 1]?.children ?? []).map(({ content }) => content).join('');
    const anchor = text
      .toLowerCase()
      .replace(/[^\p{L}\p{M}\p{N}\s_-]/gu, '')
      .replace(/\s/g, '-');
    let unique = anchor;
    for (let again = 1; anchors.has(unique); again += 1) unique = `${anchor}-${again}`;
    anchors.add(unique);
  }
  return anchors;
}

export function tokensOf(document: string): readonly Token[] {
  return markdown.parse(readFileSync(document, 'utf8'), {});
}

import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import MarkdownIt, { type Token } from 'markdown-it';
import { examplesOf, ROOT } from './page';

/** A heading with what stands below it, up to the next heading of any level. */
export interface Section {
  readonly level: number;
  readonly heading: string;
  /** The Markdown of its paragraphs. */
  readonly source: string;
  /** Fenced and indented blocks, and linked examples, with their language. */
  readonly code: readonly string[];
  readonly tables: readonly Table[];
  readonly listItems: number;
  readonly links: readonly Link[];
  /** Texts between backticks. */
  readonly names: readonly string[];
  /** The plain texts between links, code and other Markdown. */
  readonly texts: readonly string[];
}

export interface Link {
  readonly target: string;
  readonly title: string;
}

/** The rows, the first with the headings. */
export type Table = readonly (readonly Cell[])[];

export interface Cell {
  /** As it reads, without Markdown. */
  readonly text: string;
  readonly isEmpty: boolean;
  readonly links: readonly Link[];
  readonly names: readonly string[];
}

export function sectionsOf(file: string): readonly Section[] {
  const tokens = new MarkdownIt().parse(readFileSync(join(ROOT, file), 'utf8'), {});
  const starts = tokens.flatMap(({ type }, index) => (type === 'heading_open' ? [index] : []));
  return starts.map((start, number) => readSection(file, tokens.slice(start, starts[number + 1])));
}

export function sectionOf(file: string, heading: string): Section {
  const section = sectionsOf(file).find((each) => each.heading === heading);
  if (section === undefined) throw new Error(`${file} has no heading "${heading}".`);
  return section;
}

function readSection(file: string, tokens: readonly Token[]): Section {
  const [opening, heading] = tokens;
  return {
    level: Number(opening?.tag.slice(1)),
    heading: heading?.content ?? '',
    source: tokens.flatMap(({ type, content }) => (type === 'inline' ? content : [])).join('\n'),
    code: tokens.flatMap(({ type, info, content, children }) =>
      type === 'fence' || type === 'code_block'
        ? `${info}\n${content}`
        : examplesOf(file, children ?? []).map((example) => `ts\n${example}`),
    ),
    tables: tablesOf(tokens),
    listItems: tokens.filter(({ type }) => type === 'list_item_open').length,
    links: tokens.flatMap(linksOf),
    names: contentsOf(tokens, 'code_inline'),
    texts: contentsOf(tokens, 'text'),
  };
}

function contentsOf(tokens: readonly Token[], kind: 'code_inline' | 'text'): readonly string[] {
  const parts = tokens.flatMap(({ children }) => children ?? []);
  return parts.filter(({ type }) => type === kind).map(({ content }) => content);
}

function tablesOf(tokens: readonly Token[]): readonly Table[] {
  const tables: Cell[][][] = [];
  for (const token of tokens) {
    if (token.type === 'table_open') tables.push([]);
    if (token.type === 'tr_open') tables.at(-1)?.push([]);
    // In a table, each cell is one inline token, and there are no others.
    if (token.type === 'inline' && token.level >= 4) tables.at(-1)?.at(-1)?.push(cellOf(token));
  }
  return tables;
}

function cellOf(token: Token): Cell {
  return {
    text: (token.children ?? []).map(({ content }) => content).join(''),
    isEmpty: token.content === '',
    links: linksOf(token),
    names: contentsOf([token], 'code_inline'),
  };
}

function linksOf({ children }: Token): readonly Link[] {
  return (children ?? [])
    .filter(({ type }) => type === 'link_open')
    .map((link) => ({
      target: String(link.attrGet('href') ?? ''),
      title: String(link.attrGet('title') ?? ''),
    }));
}

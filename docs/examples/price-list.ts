import type { IncomingMessage } from 'node:http';
import { BadRequestException } from '@nestjs/common';
import { CsvError, parse } from 'csv-parse';

export interface Price {
  readonly sku: string;
  readonly cents: number;
}

/** The prices of an uploaded CSV file. Throws if a line is invalid, or the list is empty. */
export async function* pricesOf(request: IncomingMessage): AsyncGenerator<Price> {
  // Nest has already read a body of JSON or a form, so it would look like an empty list here.
  if (!request.headers['content-type']?.startsWith('text/csv'))
    throw new BadRequestException('Send text/csv.');
  const seen = new Set<string>();
  let line = 0;
  try {
    for await (const fields of rowsOf(request)) {
      line += 1;
      if (fields.join('').trim() === '') continue;
      const price = priceOf(fields, line);
      if (seen.has(price.sku)) throw refusal(line, 'repeats an article');
      seen.add(price.sku);
      yield price;
    }
  } catch (error) {
    throw error instanceof CsvError ? refusal(Number(error.records) + 1, 'has a stray quote') : error;
  }
  if (seen.size === 0) throw new BadRequestException('The list is empty.');
}

function priceOf(fields: string[], line: number): Price {
  const [sku = '', cents = '', ...rest] = fields.map((field) => field.trim());
  if (sku === '' || !/^\d+$/.test(cents) || rest.some(Boolean))
    throw refusal(line, 'needs a name and whole cents. Quote a name that contains a separator');
  if (sku.length > 500 || Number(cents) >= 2 ** 31) throw refusal(line, 'has too long a name or price');
  if (/[\p{Cc}\uFFFD]/u.test(sku)) throw refusal(line, 'has a control character, or is not UTF-8');
  return { sku, cents: Number(cents) };
}

/** Throws if the upload breaks off. */
async function* rowsOf(request: IncomingMessage): AsyncGenerator<string[]> {
  const chunks: Buffer[] = [];
  let size = 0;
  for await (const chunk of request) {
    size += chunk.length;
    if (size <= 1e6) chunks.push(chunk);
  }
  if (size > 1e6) throw new BadRequestException('The list is larger than 1 MB.');
  const body = Buffer.concat(chunks);
  // If the first line is separated by a semicolon or a tab, the file's commas belong to their fields.
  const [first = ''] = String(body)
    .trim()
    .split(/[\r\n]/);
  const keepsCommas = /^[^,]*$|;|[^,\s]\t+\S/.test(first.replace(/"[^"]*"/g, 'quoted'));
  yield* parse(body, {
    delimiter: keepsCommas ? [';', '\t'] : [',', ';'],
    record_delimiter: ['\r\n', '\n', '\r'],
    bom: true,
    trim: true,
    relax_quotes: true,
    relax_column_count: true,
  });
}

function refusal(line: number, problem: string): Error {
  return new BadRequestException(`Line ${line} ${problem}.`);
}

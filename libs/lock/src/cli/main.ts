#!/usr/bin/env node
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { withoutSecrets } from '../utils/secrets.js';
import { runCommand } from './command-dispatcher.js';
import { ExitCode } from './argument-parser.js';
import type { CommandIo } from './command-io.js';

/*
 * The program `nestjs-distributed-lock` shows and releases the locks of `redisLock()`, `sqlLock()` and `typeormLock()`, without an
 * application:
 *
 *     main.ts                       the process: its output, its terminal, its exit code
 *       command-dispatcher.ts       chooses the command
 *         argument-parser.ts        options, help and exit codes
 *         schema-script.ts          schema: the SQL of the lock table
 *         lock-command.ts           list, inspect and release
 *           lock-formatter.ts       what is printed
 *         jobs-command.ts           jobs and forget-job
 *           job-formatter.ts        what is printed
 *         store-opener.ts           opens the store for the lock and job commands, and explains its failures
 *           store-contract.ts       what those commands need of a store: redis-store.ts or sql-store.ts
 *         clear-typeorm-command.ts  clear-typeorm: deletes the rows that typeormLock() has left
 *         lock-table-access.ts      reaches the lock table, for clear-typeorm and sql-store.ts
 *         store-errors.ts           timeouts and failures of a store
 */

/**
 * Milliseconds after the end of a command until the process is forced to exit, so that a connection that can't be closed doesn't keep the
 * shell waiting.
 */
const EXIT_TIMEOUT = 2_000;

async function main(): Promise<ExitCode> {
  try {
    return await runCommand(process.argv.slice(2), io());
  } catch (error) {
    process.stderr.write(
      `${missingPackage(error) ?? (error instanceof Error ? withoutSecrets(error).stack : String(error))}\n`,
    );
    return ExitCode.USAGE;
  }
}

function io(): CommandIo {
  // Aborted when the program that reads the output has closed the pipe, as `head` does. That ends `list --watch`. Other commands run to
  // their end, because their exit code is still of use.
  const readerLeft = new AbortController();
  for (const output of [process.stdout, process.stderr]) {
    output.on('error', (error: NodeJS.ErrnoException) => {
      if (error.code !== 'EPIPE') throw error;
      readerLeft.abort();
    });
  }
  const { version } = createRequire(__filename)('nestjs-distributed-lock/package.json') as {
    version: string;
  };
  return {
    environment: process.env,
    version,
    print: (text) => void process.stdout.write(text),
    say: (text) => void process.stderr.write(text),
    signal: readerLeft.signal,
    ...(process.stdin.isTTY ? { ask } : {}),
  };
}

/** Asks a yes-or-no question in the terminal. Resolves to false if the user doesn't answer (Ctrl-C, Ctrl-D, a closed terminal). */
function ask(question: string): Promise<boolean> {
  const terminal = createInterface({ input: process.stdin, output: process.stderr });
  return new Promise((resolve) => {
    terminal.once('close', () => resolve(false));
    terminal.question(question, (answer) => {
      resolve(/^y(es)?$/i.test(answer.trim()));
      terminal.close();
    });
  });
}

function missingPackage(error: unknown): string | undefined {
  const { code, message } = error as { readonly code?: string; readonly message?: string };
  if (code !== 'MODULE_NOT_FOUND' && code !== 'ERR_MODULE_NOT_FOUND') return undefined;
  const name = /Cannot find (?:module|package) '([^'./][^']*)'/.exec(message ?? '')?.[1];
  if (name === undefined) return undefined;
  return (
    `This command needs the package ${name}, which is not installed beside nestjs-distributed-lock. In your project:\n` +
    `  npm install ${name}`
  );
}

void main().then((code) => {
  process.exitCode = code;
  // Starts the timer for the forced exit only after all output is written, because a pager such as `less` reads the output only as far as
  // the user scrolls.
  process.stdout.write('', () => setTimeout(() => process.exit(), EXIT_TIMEOUT).unref());
});

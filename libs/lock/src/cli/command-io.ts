/** The input, output and environment of the CLI. `main.ts` passes those of the process, and tests pass their own. */
export interface CommandIo {
  readonly environment: NodeJS.ProcessEnv;
  readonly version: string;
  /** Prints the command's result, which another program may read. */
  print(text: string): void;
  /** Prints errors and questions, which are for people. */
  say(text: string): void;
  /** Asks the user a yes-or-no question. Absent without a terminal. */
  readonly ask?: (question: string) => Promise<boolean>;
  /** When this signal aborts, the command `list --watch` stops refreshing, and ends. */
  readonly signal?: AbortSignal;
}

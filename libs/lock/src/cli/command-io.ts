/** The input, output and environment of a command. */
export interface Surroundings {
  readonly environment: NodeJS.ProcessEnv;
  readonly version: string;
  /** Prints the answer, which may be for a program. */
  print(text: string): void;
  /** Prints errors and questions, which are for people. */
  say(text: string): void;
  /** Asks a question that is answered by yes or no; absent without a terminal. */
  readonly ask?: (question: string) => Promise<boolean>;
  /** Ends `list --watch`. */
  readonly signal?: AbortSignal;
}

import { compiled, type Snippet } from './page';

/** Compiles a snippet without its own `waitTime`s, so that a busy lock fails after the test's default. */
export function withoutWaitTimes(snippet: Snippet): string {
  return compiled({ ...snippet, code: snippet.code.replace(/waitTime: [\w']+, /g, '') });
}

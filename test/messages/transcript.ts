/** Turns errors, log lines and HTTP answers into text that is the same in each run. */

const MASKS: readonly (readonly [RegExp, string])[] = [
  [/(127\.0\.0\.1):\d+/g, '$1:<port>'],
  [/process \d+ on web-1 \(.+?\)/g, 'process <id> on web-1 (<id>)'],
  [/script: \w+, on @user_script:\d+/g, 'script: <id>'],
  [/Potential solutions:[^]*/, "<Nest's own advice>"],
  [/\b\d+(\.\d+)? (ms|s)\b/g, '<time> $2'],
  // A grace period raises this header to the seconds that are left.
  [/Retry-After: (?!1\b)\d+/g, 'Retry-After: <time>'],
];

export class Transcript {
  private readonly entries: string[] = [];

  error(error: unknown, label = 'error'): void {
    this.add(label, String(error));
    const { cause } = Object(error) as { cause?: unknown };
    if (cause !== undefined) this.error(cause, 'cause');
  }

  async answer(response: Response): Promise<void> {
    const retryAfter = response.headers.get('retry-after');
    const header = retryAfter === null ? '' : `, Retry-After: ${retryAfter}`;
    this.add('HTTP', `${response.status}${header} ${await response.text()}`);
  }

  add(label: string, text: string): void {
    const masked = MASKS.reduce((rest, [pattern, mask]) => rest.replace(pattern, mask), text);
    // One sentence per line, so that a difference is easy to find.
    const lines = masked.trim().split(label === 'HTTP' ? '\n' : /\n|(?<=\.) (?=[A-Z])/);
    const indented = lines.map((line, index) => `${(index === 0 ? `${label}:` : '').padEnd(11)}${line}`);
    this.entries.push(...indented.map((line) => `${line.trimEnd()}\n`));
  }

  toString(): string {
    return this.entries.join('');
  }
}

import { setFlagsFromString } from 'node:v8';

/**
 * V8 optimizes a function again in each sandbox, and most test files end before that has paid off. With twenty times the usual
 * budget, it optimizes only the hottest ones, which saves a tenth of the processor time. Node 22 no longer has this flag.
 */
export function optimizeLate(): void {
  if (process.versions.node.startsWith('20.')) setFlagsFromString('--interrupt-budget=1500000');
}

import { forgottenSegmentOf, isOverlong, printable } from '../../contracts/lock-key.js';
import { Logger } from '../../contracts/logger.js';
import type { LockCall } from './lock-call.js';
import { Throttle } from './throttle.js';

const WARNING_INTERVAL_MS = 60_000;

/** As in the decorator's templates: `<id>`, `<0>` or `<order.id>`. */
const PLACEHOLDER = /<[\p{ID_Continue}$.]+>/u;

/** Warns of keys of `LockService` that seem to lack their value. It refuses none, because `parent:null` may be meant. */
export class ForgottenValues {
  private readonly throttle = new Throttle(WARNING_INTERVAL_MS);

  check({ label, keys }: LockCall): void {
    for (const key of keys) {
      // The call itself refuses these.
      if (typeof key !== 'string' || key === '' || isOverlong(key)) continue;
      const mistake = mistakeIn(key);
      if (mistake === undefined || !this.throttle.allows(`${label} ${mistake}`)) continue;
      new Logger('DistributedLock').warn(
        `${label} got the key "${printable(key)}", ${mistake}, so all such calls share one lock. ` +
          'Put the value into the key, as in `order:${escapeSegment(id)}`.',
      );
    }
  }
}

function mistakeIn(key: string): string | undefined {
  if (PLACEHOLDER.test(key)) return 'whose placeholder only a decorator would fill in';
  // A double colon is usual in an IPv6 address, and as a separator.
  const segment = forgottenSegmentOf(key.split(/:{2,}/).filter(Boolean).join(':'));
  return segment === undefined ? undefined : `where a segment is ${segment || 'empty'}`;
}

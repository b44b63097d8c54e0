import type { LockInspection, LockState } from '../contracts/lock-strategy.js';
import type { DeprecatedInspection } from '../contracts/old-members.js';

/** Adds the fields of the first release, which knew one holder. They are part of its JSON. */
export function withOldFields(inspection: LockInspection): LockState {
  const { key, holders } = inspection;
  return { ...inspection, key, holders, ...oldFieldsOf(inspection) };
}

/** What a strategy of either release has answered, for the readers of both. */
export function completeInspection(key: string, answer: LockInspection): LockState {
  const { held, holder = 'an unknown holder', since, heldFor, remaining, token } = answer;
  const { holders = held ? [{ name: holder, ...defined({ since, heldFor, remaining, token }) }] : [] } =
    answer;
  const inspection = { ...answer, key: answer.key ?? key, holders };
  // Not enumerable, so that a copy with other holders has no stale ones.
  for (const [field, value] of Object.entries(oldFieldsOf(inspection)) as [string, unknown][]) {
    if (!(field in inspection)) Object.defineProperty(inspection, field, { value });
  }
  return inspection;
}

function oldFieldsOf({ key, holders }: LockInspection): DeprecatedInspection {
  const { name: holder, since, heldFor, remaining, token } = holders.at(0) ?? {};
  return defined({ name: key, holder, since, heldFor, remaining, token });
}

function defined<Fields extends object>(fields: Fields): Partial<Fields> {
  return Object.fromEntries(
    Object.entries(fields).filter(([, value]) => value !== undefined),
  ) as Partial<Fields>;
}

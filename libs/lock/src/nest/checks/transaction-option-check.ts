/**
 * Fails the startup if a lock omits the option `transaction` where a wrong default could silently do harm. A short write without a
 * transaction can overwrite newer data, and a long job in one transaction loses its finished steps when it throws.
 */
import { limitOf, transactionOf } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';
import { jobOf } from '../schedules/job-metadata-lookup.js';
import { type LockedApplication } from '../setup/locked-method-setup.js';
import { methodsOf, classOf, providedObjectsOf } from '../setup/provider-discovery.js';
import { StrategyTransactions } from '../setup/strategy-transaction-check.js';

/**
 * Does nothing unless `LockModule` has the option `transactions`.
 *
 * @throws {LockConfigurationError} a method must say whether it has a transaction.
 */
export function checkTransactionChoices(
  { modules, options, strategies }: Pick<LockedApplication, 'modules' | 'options' | 'strategies'>,
  methods: readonly LockedMethod[],
): void {
  if (options.transactions === undefined) return;
  const strategyTransactions = new StrategyTransactions(options, strategies);
  const requireOption = (suspects: readonly LockedMethod[], why: string): void => {
    const withoutOption = suspects.filter(
      ({ options: { transaction, strategy }, resources }) =>
        transaction === undefined &&
        !strategyTransactions.mayCover(resources, { strategy, transaction: true }),
    );
    if (withoutOption.length > 0)
      throw new LockConfigurationError(
        `${[...new Set(withoutOption.map(({ label }) => label))].join(', ')} ${why}`,
      );
  };
  const byDefault = transactionOf(options.defaults?.transaction, options.defaults);
  if (byDefault === undefined) requireOption(methods.filter(guardsRows), UNFENCED_WRITE_MESSAGE);
  else if (byDefault !== false)
    requireOption([...providedObjectsOf(modules)].flatMap(jobsOf), JOB_TRANSACTION_MESSAGE);
}

/** Warns if the module's default asks for no transaction, although every strategy locks inside one, as `typeormLock()` does. */
export function idleDefaultWarnings({
  options,
  strategies,
}: Pick<LockedApplication, 'options' | 'strategies'>): readonly string[] {
  if (options.defaults?.transaction !== false) return [];
  return new StrategyTransactions(options, strategies).ignoresFalse([], undefined)
    ? [IDLE_DEFAULT_MESSAGE]
    : [];
}

/**
 * Whether a locked method probably writes database rows. Such a method must set the option `transaction` explicitly. These are exempt:
 * - A job (`whenBusy: 'skip'`), which typically commits its work in steps of its own.
 * - A method whose lock lets several calls run at once, as with `limit: 5`.
 */
function guardsRows({ options }: LockedMethod): boolean {
  return Reflect.get(options, 'whenBusy') !== 'skip' && limitOf(options) === undefined;
}

function jobsOf(provided: object): readonly LockedMethod[] {
  // For a request-scoped provider, `provided` is the class and not an instance. No scheduler runs the methods of such a provider, so it has
  // no jobs.
  if (typeof provided === 'function') return [];
  return methodsOf(classOf(provided)).flatMap(({ propertyKey }) => jobOf(provided, propertyKey)?.lock ?? []);
}

const IDLE_DEFAULT_MESSAGE =
  'defaults: { transaction: false } has no effect, because typeormLock() is the only strategy, and its lock is always a transaction. ' +
  "For locks without one, use sqlLock({ dataSource: 'default' }), and stop all servers to switch: see " +
  'docs/guides/choosing-a-strategy.md. Otherwise remove that default.';

const UNFENCED_WRITE_MESSAGE =
  'must say whether to run in a transaction, because LockModule has transactions. Without one, a call that loses its lock can ' +
  'overwrite newer data. Give a short write transaction: true, which a throw rolls back. Give transaction: false to long work, to a ' +
  'method that writes nothing, and to one that calls another system, such as a payment provider. To keep all such methods without ' +
  'one, write defaults: { transaction: false }.';

const JOB_TRANSACTION_MESSAGE =
  'must say whether the whole job is one transaction, because the defaults of LockModule ask for one. A throw would then undo its ' +
  'finished steps, and their locks would last until its end. Give the job transaction: false, and lock each step. Give a short job ' +
  'transaction: true.';

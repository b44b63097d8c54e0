/**
 * At startup, patches and checks the ORMs and database clients among the providers, other than TypeORM. Call these functions after the
 * factory in the option `transactions` of `LockModule` has run.
 */
import type { ModulesContainer } from '@nestjs/core';
import { transactionOf } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { OPTIONAL_PACKAGES } from '../../contracts/options/optional-packages.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';
import { watchClientsOf } from '../../data-layers/known-clients.js';
import { identityOfMikroOrm, isMikroOrm } from '../../data-layers/mikro-orm/mikro-orm-context.js';
import { identityOfSequelize, isSequelize } from '../../data-layers/sequelize/sequelize-context.js';
import { layerSourceOf } from '../../transactions/layers/layer-observer.js';
import type { LockModuleOptions } from '../setup/lock-module-options.js';
import { checkMikroOrmSetup } from './mikro-orm-check.js';

/**
 * Patches the database clients among the providers, such as Prisma or Knex. The library can then check each SQL statement that a locked
 * call sends, and keep a lock that is taken inside a client's transaction until that transaction commits.
 */
export function watchOtherOrms(modules: ModulesContainer, { integrations }: LockModuleOptions): void {
  for (const instance of instancesOf(modules)) watchClientsOf(instance, integrations);
}

export interface OrmCheckReport {
  /** Lines for the startup log. */
  readonly notes: readonly string[];
  /**
   * The error message for a locked method that omits the option `transaction`. It reads as a sentence once the method's name is put in
   * front of it. Set only if the application uses MikroORM, where omitting the option can lose updates.
   */
  readonly missingChoiceMessage: string | undefined;
}

/**
 * Checks at startup that the locked methods can work safely with MikroORM and Sequelize, if the application uses those.
 *
 * @throws {LockConfigurationError} a locked method could lose updates with MikroORM, or a Sequelize hook such as `afterCreate` could act on
 *   rows that are not committed yet.
 */
export function checkOtherOrms(
  modules: ModulesContainer,
  { integrations, defaults }: LockModuleOptions,
  methods: readonly LockedMethod[],
): OrmCheckReport {
  const instances = instancesOf(modules);
  const mikroOrms = integrations?.mikroOrm === false ? [] : instances.filter(isMikroOrm);
  const sequelizes = instances
    .filter(isSequelize)
    .flatMap((orm) => layerSourceOf(identityOfSequelize(orm)) ?? []);
  const transactionOptions = methods.map(({ options }) =>
    transactionOf(options.transaction ?? defaults?.transaction, defaults),
  );
  const hasTransactions = transactionOptions.some(Boolean);
  let hasLayer = false;
  for (const orm of mikroOrms) {
    const source = layerSourceOf(identityOfMikroOrm(orm));
    if (source !== undefined) checkMikroOrmSetup(modules, orm, source, hasTransactions);
    hasLayer ||= source !== undefined;
  }
  if (hasTransactions) for (const source of sequelizes) source.checkCall?.();
  const missingChoiceMessage = mikroOrms.length > 0 ? whyMikroOrmNeedsChoice(hasLayer) : undefined;
  const withoutOption = methods
    .filter((_, index) => transactionOptions[index] === undefined)
    .map(({ label }) => label);
  if (missingChoiceMessage !== undefined && withoutOption.length > 0)
    throw new LockConfigurationError(`${withoutOption.join(', ')} ${missingChoiceMessage}`);
  return { notes: sequelizes.length > 0 ? [SEQUELIZE_PATCH_NOTE] : [], missingChoiceMessage };
}

function instancesOf(modules: ModulesContainer): readonly unknown[] {
  return [...modules.values()].flatMap(({ providers }) =>
    [...providers.values()].map(({ instance }): unknown => instance),
  );
}

function whyMikroOrmNeedsChoice(hasLayer: boolean): string {
  const layer = hasLayer
    ? ''
    : `, and transactions: mikroOrmTransactions() to LockModule.forRoot. That needs MikroORM ${OPTIONAL_PACKAGES['@mikro-orm/core'].works}`;
  return (
    'can lose updates with MikroORM: the identity map answers a read inside the lock with an entity that was read before, and a later ' +
    `flush comes after the release. Add transaction: true to the lock${layer}. ` +
    'If the method uses no entities, write transaction: false. See docs/orms/mikro-orm.md.'
  );
}

const SEQUELIZE_PATCH_NOTE =
  'sequelizeTransactions() has wrapped query() and transaction() of its Sequelize instance, so that the queries of a locked method ' +
  'join its transaction: see docs/reference/integrations.md.';

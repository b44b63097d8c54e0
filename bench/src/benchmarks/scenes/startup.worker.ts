import { ConsoleLogger, Injectable, Module, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { processorTime, serve } from '../../workers/worker';
import { chooseLocking } from './choose-locking';
import { openDatabase } from './open-database';
import type { ApplicationInput } from './setups';

export interface StartupInput extends ApplicationInput {
  readonly providers: number;
  readonly lockedMethods: number;
}

const PROVIDERS_PER_MODULE = 20;
const OTHER_METHODS = 8;
const METHOD_BODY = Array.from(
  { length: 20 },
  (_, line) => `const row${line} = await this.rows.findOne({ where: { id, kind: 'k${line}' } });\n`,
).join('');

/** Formats and writes each line as usual. The output of a worker goes to the null device. */
class CountingLogger extends ConsoleLogger {
  listedLocks = 0;

  override log(message: unknown, ...more: unknown[]): void {
    this.listedLocks += String(message).match(/^Locked Service/gm)?.length ?? 0;
    super.log(message, ...more);
  }
}

/** A class of 180 lines. It is compiled from text, because the library reads the names of parameters from the source. */
function createService(index: number, decorators: readonly MethodDecorator[]): Type {
  const others = Array.from({ length: OTHER_METHODS }, (_, at) => `async find${at}(id) { ${METHOD_BODY} }`);
  const source = `return class Service${index} { async sell(id, order) { ${METHOD_BODY} } ${others.join(' ')} }`;
  // oxlint-disable-next-line typescript/no-implied-eval -- each service needs code of its own, as in an application
  const service = (new Function(source) as () => Type<object>)();
  const prototype = service.prototype as object;
  const declared = Object.getOwnPropertyDescriptor(prototype, 'sell');
  Object.defineProperty(prototype, 'sell', Reflect.decorate([...decorators], prototype, 'sell', declared));
  Injectable()(service);
  return service;
}

function createModules(services: readonly Type[]): readonly Type[] {
  return Array.from({ length: Math.ceil(services.length / PROVIDERS_PER_MODULE) }, (_, at) => {
    @Module({ providers: services.slice(at * PROVIDERS_PER_MODULE, (at + 1) * PROVIDERS_PER_MODULE) })
    class FeatureModule {}
    return FeatureModule;
  });
}

serve({
  /** Resolves to the milliseconds of CPU time from the start of the process until its application is ready. */
  async start(input: StartupInput): Promise<number> {
    const database = await openDatabase(input);
    const locking = await chooseLocking(input, database);
    const services = Array.from({ length: input.providers }, (_, index) =>
      createService(index, index < input.lockedMethods ? locking.methodDecorators(`thing${index}`) : []),
    );
    const logger = new CountingLogger({ logLevels: ['log', 'warn', 'error', 'fatal'] });
    const imports = [...createModules(services), ...locking.imports];
    const application = await NestFactory.createApplicationContext(
      { module: class Shop {}, imports, providers: [database.provider] },
      { logger, abortOnError: false },
    );
    const time = processorTime();
    // Throws if the provider is missing.
    application.get(services[services.length - 1]);
    const expected = input.hasLibrary ? input.lockedMethods : 0;
    if (logger.listedLocks !== expected)
      throw new Error(`The startup listed ${logger.listedLocks} locks instead of ${expected}.`);
    return time;
  },
});

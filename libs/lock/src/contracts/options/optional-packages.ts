/**
 * The optional peer packages. The manifest accepts every version of them, because an application may have one installed for another
 * purpose. So the code that needs a package checks it at startup.
 *
 * That code checks for the members that it uses, including an ORM's private ones, instead of the version. A bundle has no `package.json`,
 * and a future major version may work as it is.
 */
import { LockConfigurationError } from '../lock-error.js';

/**
 * The supported versions of each optional package, for error messages. `install` is the version to suggest if the latest one isn't
 * suitable.
 */
export const OPTIONAL_PACKAGES = {
  '@mikro-orm/core': { works: '6.4 or later' },
  '@nestjs-cls/transactional': { works: '2 or later' },
  '@nestjs/terminus': { works: '10 or later' },
  '@nestjs/typeorm': { works: '10 or later' },
  '@opentelemetry/api': { works: '1.3 or later' },
  ioredis: { works: '5.3 or later, or 4.29 to 4.31', install: '5' }, // TypeORM 0.3 and early 1 refuse ioredis 6
  mysql2: { works: '2.2.5 or later' },
  pg: { works: '8.0.3 or later' },
  redlock: { works: '5.0.0-beta.1 or later', install: '5.0.0-beta.2' },
  sequelize: { works: '6', install: '6' },
  typeorm: { works: '0.3 or later' },
} satisfies Record<string, { readonly works: string; readonly install?: string }>;

export type OptionalPackage = keyof typeof OPTIONAL_PACKAGES;

/**
 * Reads an export that some versions of a package lack. A named import would make Node reject the whole file, and bundlers reject
 * `namespace.name` too.
 */
export function exportOf(namespace: object, name: string): unknown {
  return Reflect.get(namespace, name);
}

/**
 * The error for a package that is missing, or whose version can't work.
 *
 * @param user - what needs the package: `redisLock()`
 * @param fault - what was found: `the installed one has no metrics`
 */
export function unsupportedPackageError(
  user: string,
  name: OptionalPackage,
  fault: string,
  cause?: unknown,
): LockConfigurationError {
  const { works, install = 'latest' }: { works: string; install?: string } = OPTIONAL_PACKAGES[name];
  return new LockConfigurationError(
    `${user} needs the package ${name}, version ${works}, but ${fault}. ` +
      `Install a version that works: npm install ${name}@${install}`,
    cause === undefined ? undefined : { cause },
  );
}

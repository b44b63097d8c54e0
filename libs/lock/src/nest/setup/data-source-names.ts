/** Finds the names of the application's data sources in its injection tokens. The option `transaction` accepts such a name. */
import type { ModulesContainer } from '@nestjs/core';
import { Logger } from '../../utils/logger.js';

/** The tokens that the modules of TypeORM, MikroORM, Sequelize and `@nestjs-cls/transactional` give to a named data source. */
const NAMED_TOKEN = /^(.+)(?:DataSource|_MikroORM|Connection)$|^\w*TransactionHost\w*?_(.+)$/s;

/**
 * The data source names that the option `transaction` can have in this application. They are read from the injection tokens, which exist
 * even before Nest has created their instances.
 */
export function dataSourceNames(modules: ModulesContainer): readonly string[] {
  return [...modules.values()]
    .flatMap(({ providers }) => [...providers.keys()])
    .flatMap((token) => {
      const text = typeof token === 'symbol' ? token.description : token;
      const [, before, after] = (typeof text === 'string' && NAMED_TOKEN.exec(text)) || [];
      return before ?? after ?? [];
    });
}

/**
 * Returns a function that tells whether a word is the name of a data source. This resolves an ambiguity of the option `transaction`, which
 * takes a data source's name or a boolean, possibly as text. `'no'` may mean `false`, or name the data source for Norway.
 *
 * If no data source has the name, that is logged once. The user may have meant a data source that the library can't find, because a custom
 * `transactions` implementation provides it.
 */
export function createDataSourceMatcher(modules: ModulesContainer): (word: string) => boolean {
  const cache = new Map<string, { readonly isName: boolean; readonly moduleCount: number }>();
  return (word) => {
    const known = cache.get(word);
    // A lazy-loaded module can add a data source, so the cached result holds only while the number of modules is the same.
    if (known?.moduleCount === modules.size) return known.isName;
    const isName = dataSourceNames(modules).includes(word);
    cache.set(word, { isName, moduleCount: modules.size });
    if (!isName && known === undefined) {
      new Logger('DistributedLock').log(
        `transaction: '${word}' counts as a switch, because no provider is a data source of this name.`,
      );
    }
    return isName;
  };
}

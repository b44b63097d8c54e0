import type { ModulesContainer } from '@nestjs/core';
import { Logger } from '../../utils/logger.js';

/** The tokens that the modules of TypeORM, MikroORM, Sequelize and `@nestjs-cls/transactional` give to a named data source. */
const NAMED_TOKEN = /^(.+)(?:DataSource|_MikroORM|Connection)$|^\w*TransactionHost\w*?_(.+)$/s;

/** The names that `transaction` can have in this application. Tokens exist from the start, also before their instances do. */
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
 * Tells whether a word such as `'0'` or `'no'` names a data source, as it may with shards or countries. The log says when it
 * doesn't, because a data layer of the application's own can have names that no token shows.
 */
export function dataSourceTest(modules: ModulesContainer): (word: string) => boolean {
  const answers = new Map<string, { readonly isName: boolean; readonly moduleCount: number }>();
  return (word) => {
    const known = answers.get(word);
    // A lazy module can bring a data source.
    if (known?.moduleCount === modules.size) return known.isName;
    const isName = dataSourceNames(modules).includes(word);
    answers.set(word, { isName, moduleCount: modules.size });
    if (!isName && known === undefined) {
      new Logger('DistributedLock').log(
        `transaction: '${word}' counts as a switch, because no provider is a data source of this name.`,
      );
    }
    return isName;
  };
}

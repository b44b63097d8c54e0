import { parseArgs } from 'node:util';
import { type Release, RELEASES } from './stored-data';

/** Reads the arguments of `check:releases`. Shards take the releases in turns, because newer ones have more checks. */
export function readCommandLine(args: string[]): { releases: readonly Release[]; record: boolean } {
  const { positionals, values } = parseArgs({
    args,
    allowPositionals: true,
    options: { shard: { type: 'string', default: '1/1' }, record: { type: 'boolean', default: false } },
  });
  const unknown = positionals.find((commit) => !RELEASES.includes(commit as Release));
  if (unknown !== undefined) throw new Error(`${unknown} is none of the releases: ${RELEASES.join(', ')}.`);
  const [, shard, count] = (/^(\d+)\/(\d+)$/.exec(values.shard) ?? []).map(Number);
  const picked = RELEASES.filter((commit) => positionals.length === 0 || positionals.includes(commit));
  const releases = picked.filter((_, index) => index % count === shard - 1);
  if (releases.length === 0)
    throw new Error(`The shard ${values.shard} has no release. Write it as in --shard 2/4.`);
  return { releases, record: values.record };
}

/**
 * MariaDB and MySQL are **twins**: the library's hooks, runners and wrappers are the same on both. With `SHORT_MATRIX=true`, as in
 * `.ci/run`, a case that tests those runs on one of them. Without it, every case runs on both.
 */
export type Twin = 'MariaDB' | 'MySQL';

export function isShortMatrix(): boolean {
  return process.env.SHORT_MATRIX === 'true';
}

/** Whether a database runs a case that is dealt to this twin. */
export function runsCaseOf(database: string, twin: Twin): boolean {
  return !isShortMatrix() || database === 'PostgreSQL' || database === twin;
}

/**
 * The setups that a database runs. They are dealt to the twins in turn.
 *
 * @param isOnBoth - for those whose SQL differs between the twins, as that of TypeORM's layer does
 */
export function dealtTo<Setup>(
  database: string,
  setups: readonly Setup[],
  isOnBoth: (setup: Setup) => boolean = () => false,
): readonly Setup[] {
  const dealt = setups.filter((setup) => !isOnBoth(setup));
  return setups.filter(
    (setup) => isOnBoth(setup) || runsCaseOf(database, dealt.indexOf(setup) % 2 === 0 ? 'MariaDB' : 'MySQL'),
  );
}

/**
 * The cases that one of several groups runs. The short matrix deals the cases to the groups in turn, so each case runs in one group.
 *
 * @param group - the group's position, from 0 to `groups - 1`
 */
export function shareOf<Case>(cases: readonly Case[], group: number, groups: number): readonly Case[] {
  return cases.filter((_case, index) => !isShortMatrix() || index % groups === group);
}

import { createConnection, type RowDataPacket } from 'mysql2/promise';
import { borrowMysql } from './lent-mysql';

async function ask(url: string, sql: string) {
  const connection = await createConnection({ uri: url, multipleStatements: true });
  return (await connection.query<RowDataPacket[]>(sql).finally(() => connection.end()))[0];
}

describe('a borrowed MySQL', () => {
  it('comes again without the tables, users, sessions and locks of the last borrower', async () => {
    const leaveThings = "CREATE DATABASE `db_a``b`; CREATE USER 'o''ther'; CREATE TABLE note (id int)";
    const first = await borrowMysql();
    await ask(first.url, leaveThings);
    const session = await createConnection({ uri: first.url, multipleStatements: true });
    session.on('error', () => undefined);
    await session.query("DO GET_LOCK('left', 0); BEGIN; INSERT INTO note VALUES (1)");
    await first.stop();

    const second = await borrowMysql();
    expect(second.port).toBe(first.port);
    await ask(second.url, leaveThings);
    expect(await ask(second.url, "SELECT GET_LOCK('left', 60) AS got")).toEqual([{ got: 1 }]);
    await expect(session.query('COMMIT')).rejects.toThrow();
    await expect(ask(first.url, 'DO 1')).rejects.toThrow(/Access denied|caching_sha2_password/);
    expect(() => first.pause()).toThrow('The server was stopped.');
    await second.stop();
  });

  it('has one borrower at a time', async () => {
    const [one, other] = await Promise.all([borrowMysql(), borrowMysql()]);
    expect(one.port).not.toBe(other.port);
    await Promise.all([one.stop(), other.stop()]);
  });

  it('is replaced after a borrower has broken it', async () => {
    const first = await borrowMysql();
    first.pause();
    await first.stop();
    await expect(ask(first.url, 'DO 1')).rejects.toThrow('ECONNREFUSED');
    expect(await ask((await borrowMysql()).url, 'SELECT 1 AS one')).toEqual([{ one: 1 }]);
  });
});

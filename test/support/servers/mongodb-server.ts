import os from 'node:os';
import { mongo } from 'mongoose';
import { runTool } from '../../../demo/databases/run-tool';
import { eventually } from '../eventually';
import { notRun } from '../not-run';
import { serverFolder } from './server-data';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';

const REPLICA_SET = 'lock';
const MAX_ELECTION_MS = 60_000;

/** Options for every client in Jest. Otherwise the driver loads `os` with `import()`, which Jest refuses, and the handshake fails. */
export const DRIVER_OPTIONS: Pick<mongo.MongoClientOptions, 'runtimeAdapters'> = { runtimeAdapters: { os } };

/** An empty throwaway MongoDB on a free loopback port. It is a replica set of one member, because transactions need one. */
export async function startMongodb(): Promise<MongodbServer> {
  const program = requireServer('mongodb');
  // An installed MongoDB may not run at all, for example on a processor without AVX.
  await runTool({ file: program, args: ['--version'] }).catch((error: unknown) =>
    notRun(`MongoDB doesn't run on this machine: ${String(error)}`),
  );
  const server = new MongodbServer(program);
  await server.start();
  return server;
}

export class MongodbServer extends ThrowawayServer {
  constructor(private readonly program: string) {
    super(serverFolder('mongodb'));
  }

  get url(): string {
    return `mongodb://${this.host}:${this.port}/lock?replicaSet=${REPLICA_SET}`;
  }

  /** A shutdown takes seconds, to save data that is removed next. */
  override async stop(): Promise<void> {
    await this.kill();
    await super.stop();
  }

  /** Creates the replica set, and waits until its member accepts writes. */
  protected override async launch(): Promise<void> {
    await super.launch();
    const host = `${this.host}:${this.port}`;
    const client = new mongo.MongoClient(`mongodb://${host}`, { ...DRIVER_OPTIONS, directConnection: true });
    try {
      const admin = client.db('admin');
      // No test restarts it, so a majority write need not wait for the journal.
      const set = {
        _id: REPLICA_SET,
        members: [{ _id: 0, host }],
        writeConcernMajorityJournalDefault: false,
      };
      await admin.command({ replSetInitiate: set });
      const isPrimary = async (): Promise<boolean> =>
        (await admin.command({ hello: 1 }))['isWritablePrimary'] === true;
      await eventually('MongoDB is the primary', isPrimary, MAX_ELECTION_MS);
    } finally {
      await client.close();
    }
  }

  protected command(port: number): ServerCommand {
    return {
      file: this.program,
      args: [
        ...['--port', String(port), '--bind_ip', this.host, '--nounixsocket', '--dbpath', this.folder],
        ...['--replSet', REPLICA_SET, '--oplogSize', '16', '--wiredTigerCacheSizeGB', '0.25'],
        ...['--setParameter', 'diagnosticDataCollectionEnabled=false'],
      ],
      cwd: this.folder,
      ready: /Waiting for connections/,
    };
  }
}

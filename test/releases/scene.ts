import type { INestApplication, ModuleMetadata } from '@nestjs/common';
import { Test } from '@nestjs/testing';

/** The addresses of empty servers. */
export interface Servers {
  readonly postgres: string;
  /** Three independent ones. */
  readonly redis: readonly string[];
  /** A Redis that speaks only TLS. Its self-signed certificate also serves as a client's. */
  readonly tlsRedis: { readonly url: string; readonly certificateFile: string; readonly keyFile: string };
  /** The arguments with which Node runs the command `nestjs-distributed-lock`. */
  readonly command: readonly string[];
}

/** An empty database for one scene. */
export interface SceneDatabase extends Pick<Servers, 'command'> {
  readonly type: 'postgres' | 'mariadb' | 'mysql';
  readonly url: string;
}

/** The parts of a release's program, by title. They pass on that release and on all later ones, and never change. */
export type Scenes = Readonly<Record<string, (servers: Servers) => Promise<void>>>;

/** The parts that run on each database of the release. */
export type DatabaseScenes = Readonly<Record<string, (database: SceneDatabase) => Promise<void>>>;

/** What a `program.ts` exports. */
export interface Program {
  readonly SCENES: Scenes;
  readonly DATABASE_SCENES?: DatabaseScenes;
}

/** Runs work in an application that listens on a free port. */
export async function inApplication(
  metadata: ModuleMetadata,
  work: (app: INestApplication) => Promise<void>,
): Promise<void> {
  const app = (await Test.createTestingModule(metadata).compile()).createNestApplication({ logger: false });
  try {
    await app.listen(0, '127.0.0.1');
    await work(app);
  } finally {
    await app.close();
  }
}

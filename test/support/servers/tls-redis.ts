import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { findProgram, programFolders } from '../../../demo/databases/find-program';
import { notRun } from '../not-run';
import { RedisServer } from './redis-server';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';

/** A throwaway Redis that speaks only TLS, with a self-signed certificate for 127.0.0.1. */
export async function startTlsRedis(args: readonly string[] = []): Promise<TlsRedisServer> {
  requireServer('redis');
  const server = new TlsRedisServer(args);
  await server.start();
  return server;
}

export class TlsRedisServer extends RedisServer {
  override get url(): string {
    return `rediss://${this.host}:${this.port}`;
  }

  get certificateFile(): string {
    return join(this.folder, 'certificate.pem');
  }

  get keyFile(): string {
    return join(this.folder, 'key.pem');
  }

  get certificate(): string {
    return readFileSync(this.certificateFile, 'utf8');
  }

  protected override prepare(): Promise<void> {
    const openssl = findProgram('openssl', programFolders()) ?? notRun('openssl is not installed.');
    const request = `req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=locks -addext subjectAltName=IP:${this.host}`;
    execFileSync(openssl, [...request.split(' '), '-keyout', this.keyFile, '-out', this.certificateFile], {
      stdio: 'ignore',
    });
    return Promise.resolve();
  }

  protected override command(port: number): ServerCommand {
    const plain = super.command(0);
    const tls = [
      ...['--tls-port', String(port), '--tls-auth-clients', 'optional'],
      ...['--tls-cert-file', this.certificateFile, '--tls-ca-cert-file', this.certificateFile],
      ...['--tls-key-file', this.keyFile],
    ];
    return { ...plain, args: [...tls, ...plain.args] };
  }
}

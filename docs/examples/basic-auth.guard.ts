import { timingSafeEqual } from 'node:crypto';
import { Injectable, UnauthorizedException, type CanActivate, type ExecutionContext } from '@nestjs/common';
import { ConfigService } from '@nestjs/config';

@Injectable()
export class BasicAuthGuard implements CanActivate {
  private readonly expected: Buffer;

  constructor(config: ConfigService) {
    const password = config.get<string>('LOCKS_PASSWORD');
    if (!password?.trim()) throw new Error('Set LOCKS_PASSWORD.');
    this.expected = Buffer.from(`Basic ${Buffer.from(`admin:${password}`).toString('base64')}`);
  }

  canActivate(context: ExecutionContext): boolean {
    const http = context.switchToHttp();
    const request = http.getRequest<{ headers: { authorization?: string }; user?: unknown }>();
    const given = Buffer.from(request.headers.authorization ?? '');
    if (given.length === this.expected.length && timingSafeEqual(given, this.expected)) {
      request.user = { name: 'admin' }; // named in the log when they release a lock
      return true;
    }
    http
      .getResponse<{ header(name: string, value: string): void }>()
      .header('www-authenticate', 'Basic realm="Locks", charset="UTF-8"');
    throw new UnauthorizedException();
  }
}

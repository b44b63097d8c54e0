/** The reader's own login, as Nest's documentation builds it. The session cookie or bearer token is the user's role. */
import type { IncomingMessage } from 'node:http';
import {
  Injectable,
  Module,
  SetMetadata,
  UnauthorizedException,
  type CanActivate,
  type CustomDecorator,
  type ExecutionContext,
} from '@nestjs/common';
import { Reflector } from '@nestjs/core';

type Request = IncomingMessage & { role?: string };

export const Public = (): CustomDecorator => SetMetadata('public', true);
export const Roles = (...roles: string[]): CustomDecorator => SetMetadata('roles', roles);

function read<T>(name: string, context: ExecutionContext): T | undefined {
  return new Reflector().getAllAndOverride<T>(name, [context.getHandler(), context.getClass()]);
}

@Injectable()
class Sessions {
  roleOf({ headers }: Request): string | undefined {
    return /^(?:session=|Bearer )(\w+)$/.exec(headers.cookie ?? headers.authorization ?? '')?.[1];
  }
}

@Injectable()
export class LoginGuard implements CanActivate {
  constructor(private readonly sessions: Sessions) {}

  canActivate(context: ExecutionContext): boolean {
    if (read('public', context)) return true;
    const request = context.switchToHttp().getRequest<Request>();
    request.role = this.sessions.roleOf(request);
    if (request.role === undefined) throw new UnauthorizedException();
    return true;
  }
}

@Injectable()
export class RolesGuard implements CanActivate {
  canActivate(context: ExecutionContext): boolean {
    return (
      read<unknown[]>('roles', context)?.includes(context.switchToHttp().getRequest<Request>().role) ?? true
    );
  }
}

@Module({ providers: [Sessions], exports: [Sessions] })
export class AuthModule {}

import type { DynamicModule, INestApplicationContext } from '@nestjs/common';
import type { Session } from './database';

export type Work<T> = (session: Session) => Promise<T>;

/** How an application locks its stocks: by hand, or with the library. Each scene is written once, against this. */
export interface Locking {
  readonly imports: readonly DynamicModule[];
  /** Called once, when the application has started. */
  attach(application: INestApplicationContext): void;
  /** Locks a stock, and does the work in a transaction. */
  lock<T>(id: number, work: Work<T>): Promise<T>;
  lockAll<T>(ids: readonly number[], work: Work<T>): Promise<T>;
  /** Locks a further stock inside a locked call. */
  lockInside<T>(outer: Session, id: number, work: Work<T>): Promise<T>;
  /** Likewise, inside a savepoint. The library always sets one. */
  lockInSavepoint<T>(outer: Session, id: number, work: Work<T>): Promise<T>;
  /** For a route with the parameter `id`, whose handler calls {@link inRoute}. */
  readonly routeDecorators: readonly MethodDecorator[];
  inRoute<T>(id: number, work: Work<T>): Promise<T>;
  /** For a method with the parameter `id`. */
  methodDecorators(resource: string): readonly MethodDecorator[];
}

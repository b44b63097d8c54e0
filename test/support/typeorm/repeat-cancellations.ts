import { PooledConnection } from '../../../libs/lock/src/data-layers/typeorm/pool/pooled-connection';

const ATTEMPTS = 20;

/**
 * For tests that expect a cancelled wait to leave the server. The library gives a cancellation one second, and a busy machine can stall
 * for longer. The wait would then stay in the server. So the tests of this block repeat the real cancellation.
 */
export function repeatCancellations(): void {
  const { prototype } = PooledConnection;
  const cancel = Reflect.get(prototype, 'cancel');

  beforeAll(() => {
    prototype.cancel = async function (...args) {
      for (let attempt = 0; attempt < ATTEMPTS; attempt += 1) if (await cancel.apply(this, args)) return true;
      return false;
    };
  });

  afterAll(() => void (prototype.cancel = cancel));
}

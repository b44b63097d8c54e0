import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Socket } from 'node:net';

/** A statement as the server got it. */
export interface SentStatement {
  /** Equal for all statements of one connection. */
  readonly connection: object;
  readonly sql: string;
  /** The values that were sent beside the text. */
  readonly parameters: readonly (string | null)[];
}

type Report = (sql: string, parameters?: SentStatement['parameters']) => void;

/** Finds the statements in the bytes of one connection. */
interface Protocol {
  /** The size of the client's next message, once its header is complete. */
  sizeOf(bytes: Buffer): number | undefined;
  fromClient(message: Buffer): void;
  fromServer?(chunk: Buffer): void;
}

/**
 * A proxy for PostgreSQL, MariaDB or MySQL without TLS, which reports each statement before the server gets it. It reads the
 * wire protocol, so it sees every client alike, and also the statements that bypass an ORM.
 */
export class SqlRecorder {
  private readonly server = createServer((near) => this.serve(near));
  private readonly sockets = new Set<Socket>();

  static async open(url: string, onStatement: (statement: SentStatement) => void): Promise<SqlRecorder> {
    const recorder = new SqlRecorder(new URL(url), onStatement);
    await once(recorder.server.listen(0, '127.0.0.1'), 'listening');
    return recorder;
  }

  private constructor(
    private readonly target: URL,
    private readonly onStatement: (statement: SentStatement) => void,
  ) {}

  get url(): string {
    const url = new URL(this.target);
    url.host = `127.0.0.1:${(this.server.address() as AddressInfo).port}`;
    return url.href;
  }

  async close(): Promise<void> {
    for (const socket of this.sockets) socket.destroy();
    await once(this.server.close(), 'close');
  }

  private serve(near: Socket): void {
    const far = connect(Number(this.target.port), this.target.hostname);
    const report: Report = (sql, parameters = []) => this.onStatement({ connection: near, sql, parameters });
    const protocol = this.target.protocol.startsWith('postgres') ? postgres(report) : mysql(report);
    let unread = Buffer.alloc(0);
    for (const socket of [near, far]) this.sockets.add(socket.setNoDelay().on('error', () => undefined));
    near.on('close', () => far.destroy());
    far.on('close', () => near.end());
    far.on('data', (chunk: Buffer) => {
      protocol.fromServer?.(chunk);
      near.write(chunk);
    });
    near.on('data', (chunk: Buffer) => {
      unread = Buffer.concat([unread, chunk]);
      for (;;) {
        const size = protocol.sizeOf(unread);
        if (size === undefined || size > unread.length) break;
        protocol.fromClient(unread.subarray(0, size));
        unread = unread.subarray(size);
      }
      far.write(chunk);
    });
  }
}

/** Reads the fields of a message, one after another. */
class Fields {
  constructor(private rest: Buffer) {}

  bytes(count: number): Buffer {
    const bytes = this.rest.subarray(0, count);
    this.rest = this.rest.subarray(count);
    return bytes;
  }

  textUntilZero(): string {
    return this.bytes(this.rest.indexOf(0) + 1)
      .toString()
      .slice(0, -1);
  }
}

/** A simple query is reported as it is, and a prepared statement whenever it is bound. */
function postgres(report: Report): Protocol {
  const prepared = new Map<string, string>();
  return {
    // The startup message has no type, so it begins with the highest byte of its length.
    sizeOf: (bytes) =>
      bytes.length < 5 ? undefined : bytes[0] === 0 ? bytes.readInt32BE(0) : 1 + bytes.readInt32BE(1),
    fromClient(message) {
      const type = message.toString('latin1', 0, 1);
      const fields = new Fields(message.subarray(5));
      if (type === 'Q') report(fields.textUntilZero());
      if (type === 'P') prepared.set(fields.textUntilZero(), fields.textUntilZero());
      if (type !== 'B') return;
      const [, name] = [fields.textUntilZero(), fields.textUntilZero()];
      fields.bytes(2 * fields.bytes(2).readInt16BE()); // the formats of the parameters
      const parameters = Array.from({ length: fields.bytes(2).readInt16BE() }, () => {
        const length = fields.bytes(4).readInt32BE();
        return length < 0 ? null : fields.bytes(length).toString();
      });
      report(String(prepared.get(name)), parameters);
    },
  };
}

const [COM_QUERY, COM_STMT_PREPARE, COM_STMT_EXECUTE] = [0x03, 0x16, 0x17];

/** With this id, MariaDB executes the statement that was prepared last. */
const LAST_PREPARED = -1;

/** A text query is reported as it is, and a prepared statement whenever it is executed. */
function mysql(report: Report): Protocol {
  const prepared = new Map<number, string>();
  let isPreparing = false;
  return {
    sizeOf: (bytes) => (bytes.length < 4 ? undefined : 4 + bytes.readUIntLE(0, 3)),
    fromClient(message) {
      const [sequence, command] = message.subarray(3);
      const body = message.subarray(5);
      // The packets of the log-in have higher numbers.
      if (sequence !== 0) return;
      // MySQL's clients put an empty list of query attributes before the text.
      if (command === COM_QUERY) report(body.toString('utf8', body[0] === 0 ? 2 : 0));
      if (command === COM_STMT_PREPARE) {
        prepared.set(LAST_PREPARED, body.toString());
        isPreparing = true;
      }
      if (command === COM_STMT_EXECUTE) {
        const sql = String(prepared.get(body.readInt32LE()));
        report(sql, binaryValues(new Fields(body.subarray(9)), sql.split('?').length - 1));
      }
    },
    fromServer(chunk) {
      if (isPreparing && chunk[4] === 0)
        prepared.set(chunk.readInt32LE(5), String(prepared.get(LAST_PREPARED)));
      isPreparing = false;
    },
  };
}

/** How MariaDB's binary protocol sends numbers, by their type. */
const NUMBERS: Readonly<Partial<Record<number, (fields: Fields) => number | bigint>>> = {
  0x01: (fields) => fields.bytes(1).readInt8(),
  0x03: (fields) => fields.bytes(4).readInt32LE(),
  0x05: (fields) => fields.bytes(8).readDoubleLE(),
  0x08: (fields) => fields.bytes(8).readBigInt64LE(),
};

/** Knows numbers, and texts of at most 250 bytes. */
function binaryValues(fields: Fields, count: number): SentStatement['parameters'] {
  const nulls = fields.bytes(Math.ceil(count / 8));
  fields.bytes(1); // says that the types follow
  const types = Array.from({ length: count }, () => fields.bytes(2)[0]);
  return types.map((type, index) => {
    if ((nulls[index >> 3] & (1 << (index % 8))) !== 0) return null;
    return String(NUMBERS[type]?.(fields) ?? fields.bytes(fields.bytes(1)[0]));
  });
}

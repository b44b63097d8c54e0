import { maskSettings } from '../utils/secrets.js';
import { ExitCode, HELP, ignoredFlags, readCommandLine, UsageError } from './argument-parser.js';
import { schemaScript } from './schema-script.js';
import type { CommandIo } from './command-io.js';
import { UnreachableError } from './store-errors.js';

/** Parses the CLI's arguments, runs the command that they name, and returns the exit code. No connection stays open afterwards. */
export async function runCommand(args: readonly string[], io: CommandIo): Promise<ExitCode> {
  try {
    const command = readCommandLine(args, io.environment);
    if (typeof command === 'object') for (const line of ignoredFlags(args, command)) io.say(line);
    if (command === 'help') io.print(HELP);
    else if (command === 'version') io.print(`${io.version}\n`);
    else if (command.action === 'schema') io.print(schemaScript(command));
    else if (command.action === 'clear-typeorm') {
      const { clearTypeorm } = await import('./clear-typeorm-command.js');
      return await clearTypeorm(command, io);
    } else if (command.action === 'jobs' || command.action === 'forget-job') {
      const { runJobsCommand } = await import('./jobs-command.js');
      return await runJobsCommand(command, io);
    } else {
      // Imported only when needed, because this module loads `@nestjs/common`, and commands such as `schema` must work without that
      // package.
      const { runLockCommand } = await import('./lock-command.js');
      return await runLockCommand(command, io);
    }
    return ExitCode.DONE;
  } catch (error) {
    if (error instanceof UnreachableError) {
      io.say(`${error.message}\n`);
      return ExitCode.UNREACHABLE;
    }
    if (!(error instanceof UsageError)) throw error;
    io.say(`${maskSettings(error.message)}\nSee nestjs-distributed-lock --help.\n`);
    return ExitCode.USAGE;
  }
}

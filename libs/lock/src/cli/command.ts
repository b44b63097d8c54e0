import { maskSettings } from '../utils/secrets.js';
import { ExitCode, HELP, ignoredFlags, readCommandLine, UsageError } from './command-line.js';
import { schemaScript } from './schema-script.js';
import type { Surroundings } from './command-io.js';
import { UnreachableError } from './unreachable.js';

/** Parses the CLI's arguments, runs the command that they name, and returns the exit code. No connection stays open afterwards. */
export async function runCommand(args: readonly string[], surroundings: Surroundings): Promise<ExitCode> {
  try {
    const command = readCommandLine(args, surroundings.environment);
    if (typeof command === 'object') for (const line of ignoredFlags(args, command)) surroundings.say(line);
    if (command === 'help') surroundings.print(HELP);
    else if (command === 'version') surroundings.print(`${surroundings.version}\n`);
    else if (command.action === 'schema') surroundings.print(schemaScript(command));
    else if (command.action === 'clear-typeorm') {
      const { clearTypeorm } = await import('./clear-command.js');
      return await clearTypeorm(command, surroundings);
    } else if (command.action === 'jobs' || command.action === 'forget-job') {
      const { runOnJobs } = await import('./jobs-command.js');
      return await runOnJobs(command, surroundings);
    } else {
      // Imported here, because the other commands work without Nest.
      const { runOnStore } = await import('./lock-command.js');
      return await runOnStore(command, surroundings);
    }
    return ExitCode.DONE;
  } catch (error) {
    if (error instanceof UnreachableError) {
      surroundings.say(`${error.message}\n`);
      return ExitCode.UNREACHABLE;
    }
    if (!(error instanceof UsageError)) throw error;
    surroundings.say(`${maskSettings(error.message)}\nSee nestjs-distributed-lock --help.\n`);
    return ExitCode.USAGE;
  }
}

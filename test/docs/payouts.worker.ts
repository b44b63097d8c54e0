// Makes one withdrawal with the guide's service. Its test kills it while the provider pays.
import { startPayouts, type Setup } from './payouts-application';

const [code, setup, url] = process.argv.slice(2);
process.on('disconnect', () => process.exit());

void startPayouts(code, JSON.parse(setup) as Setup, url).then((server) => server.withdraw(1, 'a', 30));

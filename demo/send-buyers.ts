import { ConfigModule } from '@nestjs/config';
import { sendBuyers } from './scenes/buyers.js';
import { BUYERS } from './scenes/web-scene.js';

/** Sends 300 buyers to a shop that runs already: `npm start`, then `npm run buyers`, and look at its page of locks. */
async function main(address: string | undefined): Promise<void> {
  await ConfigModule.forRoot(); // adds the variables of `.env` to `process.env`, as `npm start` does
  const shop = address ?? `http://127.0.0.1:${process.env.PORT || 3000}`;
  const purchases = await sendBuyers(shop, BUYERS, () => undefined);
  const count = (wanted: string): number => purchases.filter(({ outcome }) => outcome === wanted).length;
  console.log(`${count('sold')} sold, ${count('refused')} refused, ${count('failed')} failed`);
  if (count('refused') === purchases.length)
    console.log(
      'The shop is sold out. Restart "npm start" for new stock, unless POSTGRES_URL names your own database.',
    );
  const failures = purchases.flatMap(({ failure }) => failure ?? []);
  for (const reason of new Set(failures))
    console.log(`${failures.filter((each) => each === reason).length} failed with ${reason}`);
  if (failures.length === purchases.length)
    console.log(`Check that the shop runs on ${shop}: use the same PORT as for "npm start".`);
}

void main(process.argv[2]);

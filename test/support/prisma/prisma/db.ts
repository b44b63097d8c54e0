/** Stands for the file that `prisma orm init` writes, which the manual's code imports. */
import postgres from '@prisma/orm-postgres/runtime';
import { contract } from './contract.js';

export const db = postgres({ contract, url: process.env['DATABASE_URL'], verifyContractSignature: false });

import { clientCases } from './clients.cases';

clientCases('drizzle');

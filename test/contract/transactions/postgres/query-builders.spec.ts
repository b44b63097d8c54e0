import { clientCases } from './clients.cases';

clientCases('query-builders');

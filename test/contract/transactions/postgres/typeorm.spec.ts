import { clientCases } from './clients.cases';

clientCases('typeorm');

import { clientCases } from './clients.cases';

clientCases('prisma');

import { clientCases } from './clients.cases';

clientCases('other-clients');

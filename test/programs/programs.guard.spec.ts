import { describePrograms } from './generated-programs';

describePrograms('generated programs', false);

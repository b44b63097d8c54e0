import { WEB_CASES } from '../../demo/scenes/strategies';
import { isQuick, webCases } from './web.cases';

webCases(WEB_CASES.filter((scene) => !isQuick(scene)));

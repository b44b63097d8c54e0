export { openTelemetry } from '../observe/opentelemetry/open-telemetry.js';

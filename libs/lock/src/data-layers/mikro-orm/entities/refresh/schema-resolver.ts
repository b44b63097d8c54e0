/**
 * Chooses the database schema from which a locked call reloads its caller's entities, in applications with a schema per tenant.
 *
 * An entity of a tenant knows its own schema. An entity that all tenants share doesn't know in which tenant's schema its related rows are.
 * For that, the schema of the query that loaded it is used. A result of undefined means the entity manager's schema.
 */
import { hasFixedSchema, metaOf, schemaOf } from '../../private-members.js';
import { targetsOf } from '../entity-state.js';
import { namedSchemaOf, loadRecordOf } from './load-recorder.js';

export function schemaOfRelation(owner: object, name: string): string | undefined {
  return knownSchemaOf(owner, name) ?? namedSchemaOf(owner);
}

/** The schema in which to read an entity's row, including the keys of its to-one relations. */
export function schemaOfRow(entity: object): string | undefined {
  if (!hasFixedSchema(metaOf(entity))) return schemaOf(entity);
  const relations = metaOf(entity).relations.filter(
    ({ kind, targetMeta }) => ['m:1', '1:1'].includes(kind) && targetMeta && !hasFixedSchema(targetMeta),
  );
  return relations.map(({ name }) => knownSchemaOf(entity, name)).find(Boolean) ?? namedSchemaOf(entity);
}

function knownSchemaOf(owner: object, name: string): string | undefined {
  const record = loadRecordOf(owner, name);
  const [first] = record?.found ?? [];
  return (
    (first && schemaOf(first)) ??
    record?.load.schema ??
    [owner, ...targetsOf(owner, name)].map(schemaOf).find(Boolean)
  );
}

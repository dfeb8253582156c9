// The parts of an OpenAPI document that the API reference and the YAML editor show.
export as namespace OpenAPI;

export interface Schema {
  $ref?: string;
  type?: string | string[];
  description?: string;
  enum?: string[];
  oneOf?: Schema[];
  items?: Schema;
  properties?: Schemas;
  required?: string[];
  readOnly?: boolean;
}

export type Schemas = Record<string, Schema>;

export interface Parameter {
  name: string;
  in: string;
  description?: string;
  schema?: Schema;
}

export interface Body {
  description?: string;
  content?: Record<string, { schema?: Schema }>;
}

export interface Operation {
  operationId: string;
  summary?: string;
  description?: string;
  tags?: string[];
  parameters?: Parameter[];
  requestBody?: Required<Body>;
  responses: Record<string, Body>;
  "x-access": string;
}

export interface Document {
  paths: Record<string, Record<string, Operation>>;
  components: { schemas: Schemas };
}

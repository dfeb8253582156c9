// Converts html templates to JSX for typecheck.js. To tsc, a template is only a list of unrelated values,
// whereas in JSX it checks the properties that each component gets. The result is never executed.
import htm from "htm";
import ts from "typescript";

// While htm parses a template, «N» stands for its Nth expression.
const placeholders = /«(\d+)»/g;

const parse = htm.bind((tag, props, ...children) => ({ tag, props, children }));

const lineBreaksOf = (text) => text.replace(/[^\n]/g, "");

/** Prints a text or the value of an attribute as an expression. */
function printValue(value) {
  if (value === true || /^«\d+»$/.test(value)) return value;
  const escaped = value.replaceAll("\n", " ").replace(/[\\`$]/g, "\\$&");
  return "`" + escaped.replace(placeholders, (placeholder) => "${" + placeholder + "}") + "`";
}

function printAttribute([name, value]) {
  return name.startsWith("...") ? ` {${name}}` : ` ${name}={${printValue(value)}}`;
}

function printNode(node, expressions) {
  if (typeof node === "string") return `{${printValue(node)}}`;
  const attributes = Object.entries(node.props ?? {}).map(printAttribute);
  const children = node.children.map((child) => printNode(child, expressions));
  const closingTag = node.tag.replace(placeholders, (_, i) => expressions[i]);
  return `<${node.tag}${attributes.join("")}>${children.join("")}</${closingTag}>`;
}

function printTemplate(template) {
  const spans = template.templateSpans ?? [];
  const literals = [template.head ?? template, ...spans.map((span) => span.literal)];
  const texts = literals.map((literal) => literal.text);
  const expressions = spans.map((span) => rewrite(span.expression));
  // htm merges the value after "..." into the attributes, so that placeholder must be an object.
  const values = spans.map((_, i) => (texts[i].endsWith(" ...") ? { [`...«${i}»`]: true } : `«${i}»`));
  const roots = [parse(texts, ...values)].flat();
  const jsx = roots.map((root) => printNode(root, expressions)).join("");

  // Restore the line breaks, so that errors have the line numbers of the source.
  const breaks = literals.map((literal) => lineBreaksOf(literal.getFullText()));
  return `(<>${jsx.replace(placeholders, (_, i) => breaks[i] + expressions[i])}${breaks.at(-1)}</>)`;
}

/** Returns the text of a syntax node, with its html templates replaced. */
function rewrite(node) {
  const source = node.getSourceFile().text;
  if (ts.isTaggedTemplateExpression(node) && node.tag.getText() === "html") {
    return source.slice(node.pos, node.getStart()) + printTemplate(node.template);
  }
  let text = "";
  let position = node.pos;
  node.forEachChild((child) => {
    text += source.slice(position, child.pos) + rewrite(child);
    position = child.end;
  });
  return text + source.slice(position, node.end);
}

/** Returns a module with JSX in place of its html templates. Each expression stays on its line. */
export function templatesToJSX(source) {
  const setParentNodes = true;
  return rewrite(ts.createSourceFile("module.js", source, ts.ScriptTarget.Latest, setParentNodes));
}

// The types of the JSX that templates.js produces.
import type { Attributes, ComponentChildren, DOMAttributes, VNode } from "preact";

type Elements = HTMLElementTagNameMap & Pick<SVGElementTagNameMap, "svg" | "path">;

declare global {
  namespace JSX {
    type Element = VNode;
    type ElementType = string | ((props: never) => ComponentChildren);
    interface IntrinsicAttributes extends Attributes {}
    interface ElementChildrenAttribute {
      children: unknown;
    }
    /** Only event handlers are typed. Preact's own types reject attributes such as tabindex="0". */
    type IntrinsicElements = { [Tag in keyof Elements]: DOMAttributes<Elements[Tag]> & { [name: string]: unknown } };
  }
}

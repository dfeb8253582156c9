import { html, useEffect, useState } from "../lib/core.js";
import { withQuery } from "./api.js";
import { pageOf, summaries } from "./kinds.js";
import { kindAndParent } from "./list.js";
import { useQuery } from "./live.js";
import { navigate } from "./router.js";
import { Icon, Status, useElement } from "./ui.js";

/** The global search. "/" and Ctrl+K move the focus to it. */
export function Search() {
  /** @type {{ current: HTMLInputElement }} */
  const input = useElement();
  const [text, setText] = useState("");
  const [active, setActive] = useState(-1);
  const q = text.trim();
  const { data } = useQuery(q ? summaries({ q, limit: 8 }) : null, { keep: true });
  const items = q && data ? data.items : [];

  useEffect(() => {
    /** @param {KeyboardEvent} event */
    const focus = (event) => {
      const typing =
        event.target instanceof Element && event.target.closest("input, textarea, select, [contenteditable]");
      const isSlash = event.key === "/" && !typing;
      const isCtrlK = event.key === "k" && (event.ctrlKey || event.metaKey);
      if (!isSlash && !isCtrlK) return;
      event.preventDefault();
      input.current.focus();
    };
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);

  /** @param {API.Summary} [summary] */
  function open(summary) {
    navigate(summary ? pageOf(summary) : withQuery("/ui/search", { q }));
    setText("");
  }

  function onInput() {
    setText(input.current.value);
    setActive(-1);
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setActive(Math.max(-1, Math.min(items.length - 1, active + step)));
    else if (event.key === "Enter") open(items[active]);
    else return;
    event.preventDefault();
  }

  return html`
    <div class="search" role="search">
      <${Icon} name="search" />
      <input
        ref=${input}
        type="search"
        role="combobox"
        aria-label="Search"
        aria-controls="results"
        aria-expanded=${items.length > 0}
        aria-activedescendant=${items[active] && `result-${active}`}
        placeholder="Search everything"
        maxlength="200"
        value=${text}
        onInput=${onInput}
        onKeyDown=${onKeyDown}
      />
      <kbd aria-hidden="true">/</kbd>
      <ul
        id="results"
        role="listbox"
        aria-label="Results"
        hidden=${items.length === 0}
        onMouseDown=${(event) => event.preventDefault()}
      >
        ${items.map(
          (s, i) => html`
            <li id="result-${i}" class="row" role="option" aria-selected=${i === active} onClick=${() => open(s)}>
              <strong>${s.title ?? s.name}</strong><span class="muted">${kindAndParent(s)}</span
              ><span class="end"><${Status} of=${s} /></span>
            </li>
          `,
        )}
      </ul>
    </div>
  `;
}

// Declarative forms, and the dialogs and buttons that open them.
import { html, useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "../lib/core.js";
import { fieldError, listAll } from "./api.js";
import { Preview } from "./consequences.js";
import { creationURLs, discardDrafts, useDraft } from "./drafts.js";
import { capitalize, same, splitList, words } from "./format.js";
import { refresh, useLoader } from "./live.js";
import { route } from "./router.js";
import { can, createStore, toast } from "./store.js";
import { Bar, Card, Diff, Equivalent, Icon, Notice, useElement } from "./ui.js";

/**
 * A select of the objects of a kind, other than the one named `except`.
 * @param {{ field: UI.Field, value: string }} props
 */
function ObjectSelect({ field: { kind, except, placeholder }, ...props }) {
  const { data = [] } = useLoader(`options:${kind}`, () => listAll("/summaries", { kind }));
  const names = new Map(data.filter((s) => s.name !== except).map((s) => [s.name, s.title ?? s.name]));
  if (props.value && !names.has(props.value)) names.set(props.value, props.value);
  return html`
    <select ...${props}>
      <option value="">${placeholder ?? (data.length ? "Choose…" : `No ${words(kind)} is available`)}</option>
      ${[...names].map(([name, title]) => html`<option key=${name} value=${name}>${title}</option>`)}
    </select>
  `;
}

/**
 * A checkbox for each name. The value is a comma-separated list of those that are checked.
 * @param {{ names: string[], empty: string, value: UI.FieldValue, onChange(value: string): void }} props
 */
export function NamePicker({ names, empty, value, onChange }) {
  const picked = splitList(String(value));
  /** @param {string} name */
  function checkbox(name) {
    const checked = picked.includes(name);
    const toggled = checked ? picked.filter((other) => other !== name) : [...picked, name];
    return html`<label key=${name}
      ><input type="checkbox" checked=${checked} onChange=${() => onChange(toggled.join())} />${name}</label
    >`;
  }
  // A picked name stays listed after it has become unavailable, so that the user can clear it.
  const listed = [...new Set([...names, ...picked])];
  if (listed.length === 0) return html`<div class="muted">${empty}</div>`;
  return html`<div class="row">${listed.map(checkbox)}</div>`;
}

const otherChoice = "(other)";

/**
 * A select whose last choice shows a text input.
 * @param {{ field: UI.Field, value: string, onChange(value: string): void }} props
 */
function OpenSelect({ field: { options = {}, other, placeholder }, value, onChange, ...props }) {
  const unlisted = value !== "" && !Object.hasOwn(options, value);
  // The text input must stay while its text passes through a listed value.
  const [typing, setTyping] = useState(false);
  // The value is trimmed, but the input must keep a trailing space until the next word is typed.
  const [draft, setDraft] = useState("");
  /**
   * @param {string} text
   * @param {boolean} typed
   */
  function change(text, typed) {
    setTyping(typed);
    setDraft(text);
    onChange(text.trim());
  }
  /** @param {string} choice */
  const choose = (choice) => (choice === otherChoice ? setTyping(true) : change(choice, false));
  const open = typing || unlisted;
  return html`
    <select ...${props} value=${open ? otherChoice : value} onInput=${(e) => choose(e.currentTarget.value)}>
      ${!open && !value && html`<option value="">Choose…</option>`}
      ${Object.entries(options).map(([v, name]) => html`<option key=${v} value=${v}>${name}</option>`)}
      <option value=${otherChoice}>Other…</option>
    </select>
    ${open && html`<input ...${props} id=${undefined} aria-label=${other} placeholder=${placeholder} autocomplete="off" value=${draft.trim() === value ? draft : value} onInput=${(e) => change(e.currentTarget.value, true)} />`}
  `;
}

/**
 * One labeled input.
 * @param {{ field: UI.Field, value: UI.FieldValue, error?: string, onChange(value: UI.FieldValue): void }} props
 */
export function Field({ field, value = "", error, onChange }) {
  const id = useId();
  const { type = "text", options, control: Control } = field;
  /** @param {HTMLInputElement} input */
  function read(input) {
    if (type === "checkbox") return input.checked;
    if (type === "file") return input.files?.[0];
    return input.value;
  }
  const props = {
    id,
    name: field.name,
    required: field.required,
    "aria-invalid": Boolean(error),
    "aria-describedby": `${id}-note`,
    /** @param {Event} event */
    onInput: (event) => onChange(read(/** @type {HTMLInputElement} */ (event.target))),
    ...field.attributes,
  };
  const text = {
    value,
    placeholder: field.placeholder,
    spellcheck: false,
    autocapitalize: "off",
    autocomplete: "off",
    ...props,
  };
  const note = html`<div id="${id}-note" class=${error ? "error" : "muted"}>${capitalize(error) || field.help}</div>`;
  if (Control) {
    return html`<fieldset class="field wide" tabindex="-1" aria-invalid=${Boolean(error)} aria-describedby="${id}-note">
      <legend>${field.label}</legend>
      <${Control} value=${value} onChange=${onChange} />${note}
    </fieldset>`;
  }
  if (type === "checkbox") {
    return html`<div class="field wide">
      <label><input type="checkbox" checked=${value} ...${props} />${field.label}</label>${note}
    </div>`;
  }
  let input = html`<input type=${type} ...${type === "file" ? props : text} />`;
  if (type === "textarea") input = html`<textarea rows="4" ...${text}></textarea>`;
  if (field.kind) input = html`<${ObjectSelect} field=${field} value=${String(value)} ...${props} />`;
  if (field.other) {
    input = html`<${OpenSelect} field=${field} value=${String(value)} onChange=${onChange} ...${props} />`;
  } else if (options) {
    input = html`<select value=${value} ...${props}>
      ${Object.entries(options).map(([v, name]) => html`<option key=${v} value=${v}>${name}</option>`)}
    </select>`;
  }
  return html`<div class="field ${type === "textarea" ? "wide" : ""}">
    <label for=${id}>${field.label}</label>${input}${note}
  </div>`;
}

/**
 * @param {UI.Field[]} fields
 * @returns {UI.Values}
 */
export function initialValues(fields) {
  const entries = fields
    .filter((field) => !field.fallback)
    .map(({ name, value, options = {} }) => [name, value ?? Object.keys(options)[0] ?? ""]);
  return Object.fromEntries(entries);
}

/**
 * Reports whether an error cause is about a field, or about something nested in it.
 * @param {UI.Field} field
 * @param {UI.Problem} cause
 */
export function concerns(field, cause) {
  const paths = [field.name, field.path ?? []].flat();
  const actual = cause.field ?? "";
  return paths.some((path) => actual === path || actual.startsWith(`${path}.`) || actual.startsWith(`${path}[`));
}

/**
 * @param {UI.Field} field
 * @param {UI.Problem} cause
 */
function describe({ item }, { field = "", message }) {
  const [, index, part] = field.match(/\[(\d+)\]\.(\w+)/) ?? [];
  return item && index ? `${part} of ${item} ${Number(index) + 1}: ${message}` : message;
}

/**
 * Returns the values after the user has changed a field.
 * @param {UI.Values} old
 * @param {UI.Field} field
 * @param {UI.FieldValue} value
 */
function withValue(old, field, value) {
  const values = /** @type {UI.Values} */ ({ ...old, [field.name]: value });
  return /** @type {UI.Values} */ ({ ...values, ...field.adjust?.(values) });
}

/**
 * Renders the fields whose `when(values)` holds, each with its errors.
 * @param {{ fields: UI.Field[], values: UI.Values, setValues: UI.SetValues, error?: UI.Failure }} props
 */
export function Fields({ fields, values, setValues, error }) {
  // An error no longer applies to a field that has been changed since.
  const rejected = useMemo(() => values, [error]);
  /** @param {UI.Field} field */
  function errorOf(field) {
    if (values[field.name] !== rejected[field.name]) return undefined;
    const causes = error?.causes?.filter((cause) => concerns(field, cause));
    return causes?.map((cause) => describe(field, cause)).join("; ");
  }
  return html`
    <div class="fields">
      ${fields.map(
        (field) =>
          (field.when?.(values) ?? true) &&
          html`<${Field}
            key=${field.name}
            field=${{ ...field, options: field.optionsFor?.(values) ?? field.options }}
            value=${values[field.name] ?? field.fallback?.(values)}
            error=${errorOf(field)}
            onChange=${(value) => setValues((old) => withValue(old, field, value))}
          />`,
      )}
    </div>
  `;
}

/** @param {Element | null} [element] */
function focus(element) {
  if (element instanceof HTMLElement) element.focus();
}

/**
 * Tracks the submission of a form. `run` runs one task at a time, and focuses the first invalid field if it fails.
 * @param {{ current: HTMLElement }} form
 */
export function useSubmit(form) {
  /** @type {UI.State<{ busy?: boolean, error?: UI.Failure }>} */
  const [state, setState] = useState({});
  const running = useRef(false);
  useEffect(() => {
    if (state.error) focus(form.current.querySelector("[aria-invalid=true]"));
  }, [state.error]);
  /** @param {() => Promise<void>} task */
  async function run(task) {
    if (running.current) return;
    running.current = true;
    setState({ busy: true });
    try {
      await task();
      setState({});
    } catch (error) {
      setState({ error });
    }
    running.current = false;
    refresh();
  }
  return { ...state, run, clear: () => setState({}) };
}

/**
 * Reports whether a value was returned by html, rather than by the API.
 * @param {unknown} value
 * @returns {value is UI.Content}
 */
const isContent = (value) => Array.isArray(value) || (value instanceof Object && "props" in value);

/**
 * @typedef {object} FormControls
 * @property {[UI.Values, UI.SetValues]} [state] The input, if the caller keeps it.
 * @property {() => void} [onDone]
 * @property {() => void} [onCancel]
 * @property {string} [cancelLabel]
 */

/** @param {UI.Form & FormControls} props */
export function Form({
  intro,
  danger,
  confirm,
  fields = [],
  state,
  submit,
  submitLabel,
  dryRun,
  equivalent,
  onDone,
  onCancel,
  cancelLabel = "Cancel",
}) {
  if (confirm) fields = [...fields, { name: "confirm", label: `Type ${confirm} to confirm`, required: true }];
  const form = useElement();
  const ownState = useState(() => initialValues(fields));
  const [values, setValues] = state ?? ownState;
  /** @type {UI.State<UI.Content>} */
  const [result, setResult] = useState();
  /** @type {UI.State<UI.Progress | undefined>} */
  const [progress, setProgress] = useState();
  const [canceled] = useState(() => new AbortController());
  const { busy, error, run } = useSubmit(form);
  useEffect(() => () => canceled.abort(), []);

  /** @param {Event} event */
  function onSubmit(event) {
    event.preventDefault();
    run(async () => {
      if (confirm && values.confirm !== confirm) throw fieldError("confirm", "does not match");
      const content = await submit(values, { signal: canceled.signal, onProgress: setProgress });
      if (isContent(content)) setResult(content);
      else if (!canceled.signal.aborted) onDone?.();
    });
  }

  if (result) {
    return html`<div class="form">
      ${result}
      <div class="buttons">
        <button class="primary" ref=${(/** @type {Element | null} */ button) => focus(button)} onClick=${onDone}>
          Done
        </button>
      </div>
    </div>`;
  }
  const shown = fields.filter((field) => field.when?.(values) ?? true);
  const causes = error?.causes ?? [];
  const shownAtFields = causes.length > 0 && causes.every((cause) => shown.some((field) => concerns(field, cause)));
  const theirChange =
    error?.diff && html` Their change is below. Submit again to apply yours on top of it.<${Diff} ...${error.diff} />`;
  return html`
    <form class="form" ref=${form} onSubmit=${onSubmit}>
      ${intro && html`<div>${intro}</div>`} ${danger && html`<${Notice} health="warning">${danger}<//>`}
      ${fields.length > 0 && html`<${Fields} fields=${fields} values=${values} setValues=${setValues} error=${error} />`}
      ${dryRun && html`<${Preview} dryRun=${dryRun} values=${values} reported=${error?.message} />`}
      ${equivalent && html`<${Equivalent} text=${equivalent(values)} />`}
      ${error && !shownAtFields && html`<${Notice}>${capitalize(error.message)}${theirChange}<//>`}
      ${busy && progress && html`<${Bar} ...${progress} />`}
      <div class="buttons">
        ${onCancel && html`<button type="button" autofocus=${fields.length === 0} onClick=${onCancel}>${cancelLabel}</button>`}
        <button class=${danger ? "danger" : "primary"} aria-busy=${busy}>${submitLabel}</button>
      </div>
    </form>
  `;
}

/**
 * A form that fills a page, and keeps its input as a draft.
 * @param {UI.Form} props
 */
export function PageForm(props) {
  const [draft, setDraft] = useDraft();
  const initial = initialValues(props.fields ?? []);
  /** @type {UI.SetValues} */
  const setValues = (change) =>
    setDraft((old) => {
      const values = change(old?.values ?? initial);
      return same(values, initial) ? undefined : { values };
    });
  /** @param {Parameters<UI.Form["submit"]>} args */
  async function submit(...args) {
    const urls = creationURLs();
    await props.submit(...args);
    discardDrafts(urls);
  }
  return html`<${Card}
    ><${Form}
      ...${props}
      state=${[draft?.values ?? initial, setValues]}
      submit=${submit}
      onCancel=${draft && (() => setDraft())}
      cancelLabel="Discard changes"
  /><//>`;
}

/**
 * A modal dialog. Without `onClose`, the user cannot dismiss it.
 * @param {{ title: string, onClose?(): void, children: UI.Content }} props
 */
export function Dialog({ title, onClose, children }) {
  /** @type {{ current: HTMLDialogElement }} */
  const ref = useElement();
  const id = useId();
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog.showModal();
    return () => dialog.close(); // returns the focus to where it was
  }, []);
  /** @param {Event} event */
  const onCancel = (event) => {
    if (event.target !== ref.current) return; // a file input also fires this event
    event.preventDefault();
    onClose?.();
  };
  return html`<dialog ref=${ref} aria-labelledby=${id} closedby=${onClose ? undefined : "none"} onCancel=${onCancel}>
    <h2 id=${id}>${title}</h2>
    ${children}
  </dialog>`;
}

const openAction = createStore(/** @type {UI.DialogAction | null} */ (null));
route.subscribe(() => openAction.set(null));

/** Shows the form of the action that was last performed. */
export function ActionDialog() {
  const action = openAction.use();
  if (!action) return null;
  const close = () => openAction.set(null);
  const done = () => {
    close();
    if (action.done) toast(action.done);
    action.then?.();
  };
  return html`
    <${Dialog} title=${action.title ?? action.label} onClose=${close}>
      <${Form} submitLabel=${action.label} ...${action} onDone=${done} onCancel=${close} />
    <//>
  `;
}

/**
 * Runs an action, or opens its dialog.
 * @param {UI.ImmediateAction | UI.DialogAction} action
 */
export async function perform(action) {
  if ("submit" in action) return openAction.set(action);
  try {
    await action.run();
    if (action.done) toast(action.done);
  } catch (error) {
    toast(capitalize(error.message), "failing");
  }
  refresh();
}

/** @param {{ action: UI.Maybe<UI.Action>, small?: boolean, disabled?: boolean }} props */
export function ActionButton({ action, small, disabled }) {
  const [busy, setBusy] = useState(false);
  if (!action || !can(action.role ?? "edit")) return null;
  const destructive = "danger" in action && action.danger;
  const style = `button ${action.primary ? "primary" : ""} ${small ? "small" : ""} ${destructive ? "destructive" : ""}`;
  if ("href" in action) return html`<a class=${style} href=${action.href}>${action.label}</a>`;
  /** @param {MouseEvent} event */
  const onClick = async (event) => {
    if (disabled || busy || event.detail > 1) return; // a double click counts once
    setBusy(true);
    await perform(action);
    setBusy(false);
  };
  return html`<button type="button" class=${style} aria-busy=${busy} aria-disabled=${disabled} onClick=${onClick}>
    ${action.label}
  </button>`;
}

/**
 * Buttons for the actions that the user may perform. Falsy entries are skipped.
 * @param {{ of: UI.Actions }} props
 */
export function Actions({ of }) {
  /** @type {{ current: HTMLDetailsElement }} */
  const menu = useElement();
  const allowed = of.filter((action) => !!action).filter((action) => can(action.role ?? "edit"));
  const hidden = allowed.length > 2 ? allowed.filter((action) => !action.primary && !action.visible) : [];
  /** @param {UI.Action} action */
  const button = (action) => html`<${ActionButton} key=${action.label} action=${action} />`;
  const close = () => {
    menu.current.open = false;
    focus(menu.current.firstElementChild);
  };
  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    if (event.key === "Escape") close();
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    menu.current.open = true;
    const items = [...menu.current.querySelectorAll("a, button")];
    const current = items.findIndex((item) => item === event.target);
    const entryIndex = step > 0 ? 0 : -1;
    const next = current < 0 ? entryIndex : (current + step) % items.length;
    focus(items.at(next));
  }
  /** @param {FocusEvent} event */
  function onFocusOut({ relatedTarget }) {
    if (relatedTarget instanceof Node && !menu.current.contains(relatedTarget)) menu.current.open = false;
  }
  // Close the menu in the capture phase, before the action opens its dialog. The dialog then returns the
  // focus to the menu's button when it closes.
  return html`
    ${allowed.filter((action) => !hidden.includes(action)).map(button)}
    ${
      hidden.length > 0 &&
      html`
        <details class="menu" ref=${menu} onKeyDown=${onKeyDown} onFocusOut=${onFocusOut}>
          <summary class="button" aria-label="More actions"><${Icon} name="ellipsis" /></summary>
          <div onClickCapture=${close}>${hidden.map(button)}</div>
        </details>
      `
    }
  `;
}

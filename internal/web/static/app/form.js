// Declarative forms, and the dialogs and buttons that open them.
import { html, useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "../lib/core.js";
import { fieldError, listAll } from "./api.js";
import { creationURLs, discardDrafts, useDraft } from "./drafts.js";
import { capitalize, same, words } from "./format.js";
import { refresh, useQuery } from "./live.js";
import { route } from "./router.js";
import { can, createStore, toast } from "./store.js";
import { Bar, Card, Diff, Equivalent, Icon, Notice } from "./ui.js";

/** A select of the objects of a kind, other than the one named `except`. */
function ObjectSelect({ field: { kind, except, placeholder }, ...props }) {
  const { data = [] } = useQuery(`options:${kind}`, {
    load: () => listAll("/summaries", { kind }),
  });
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
 * One labeled input. A field has a `name`, a `label`, and optionally `help`, `required`, and one of:
 * `type` (that of an input, or "textarea"), `options` ({value: text}), `kind` (to choose an object)
 * or `control` (a component). `attributes` are passed to the input.
 */
export function Field({ field, value = "", error, onChange }) {
  const id = useId();
  const { type = "text", options, control } = field;
  function read(input) {
    if (type === "checkbox") return input.checked;
    if (type === "file") return input.files[0];
    return input.value;
  }
  const props = {
    id,
    name: field.name,
    required: field.required,
    "aria-invalid": Boolean(error),
    "aria-describedby": `${id}-note`,
    onInput: (event) => onChange(read(event.target)),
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
  if (control) {
    return html`<fieldset class="field wide" tabindex="-1" aria-invalid=${Boolean(error)}>
      <legend>${field.label}</legend>
      <${control} value=${value} onChange=${onChange} />${note}
    </fieldset>`;
  }
  if (type === "checkbox") {
    return html`<div class="field wide">
      <label><input type="checkbox" checked=${value} ...${props} />${field.label}</label>${note}
    </div>`;
  }
  let input = html`<input type=${type} ...${type === "file" ? props : text} />`;
  if (type === "textarea") input = html`<textarea rows="4" ...${text}></textarea>`;
  if (field.kind) input = html`<${ObjectSelect} field=${field} value=${value} ...${props} />`;
  if (options) {
    input = html`<select value=${value} ...${props}>
      ${Object.entries(options).map(([v, name]) => html`<option value=${v}>${name}</option>`)}
    </select>`;
  }
  return html`<div class="field ${type === "textarea" ? "wide" : ""}">
    <label for=${id}>${field.label}</label>${input}${note}
  </div>`;
}

export const initialValues = (fields) =>
  Object.fromEntries(fields.map((f) => [f.name, f.value ?? Object.keys(f.options ?? {})[0] ?? ""]));

/** Reports whether an error cause is about a field, or about something nested in it. */
export function concerns(field, cause) {
  const paths = [field.name, field.path ?? []].flat();
  const actual = cause.field ?? "";
  return paths.some((path) => actual === path || actual.startsWith(`${path}.`) || actual.startsWith(`${path}[`));
}

/** Renders the fields whose `when(values)` holds, each with its errors. */
export function Fields({ fields, values, setValues, error }) {
  // An error no longer applies to a field that has been changed since.
  const rejected = useMemo(() => values, [error]);
  function errorOf(field) {
    if (values[field.name] !== rejected[field.name]) return undefined;
    const causes = error?.causes?.filter((cause) => concerns(field, cause));
    return causes?.map((cause) => cause.message).join("; ");
  }
  return html`
    <div class="fields">
      ${fields.map(
        (field) =>
          (field.when?.(values) ?? true) &&
          html`<${Field}
            key=${field.name}
            field=${field}
            value=${values[field.name]}
            error=${errorOf(field)}
            onChange=${(value) => setValues((old) => ({ ...old, [field.name]: value }))}
          />`,
      )}
    </div>
  `;
}

/** Returns `{busy, error, run}`. `run(task)` runs one task at a time, and moves the focus to its error. */
export function useSubmit(form) {
  const [state, setState] = useState({});
  const running = useRef(false);
  useEffect(() => {
    if (state.error) form.current.querySelector("[aria-invalid=true]")?.focus();
  }, [state.error]);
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

/** Reports whether a value was returned by html, rather than by the API. */
const isContent = (value) => Array.isArray(value) || Boolean(value?.props);

/**
 * A form. `submit(values, {signal, onProgress})` may return content to show in its place, such as a
 * secret. `equivalent(values)` returns the command or YAML that has the same effect. `danger` says
 * what will be lost, and `confirm` is a name that the user must type. `state` is `[values, setValues]`,
 * if the caller keeps the input.
 */
export function Form({
  intro,
  danger,
  confirm,
  fields = [],
  state,
  submit,
  submitLabel,
  equivalent,
  onDone,
  onCancel,
  cancelLabel = "Cancel",
}) {
  if (confirm) fields = [...fields, { name: "confirm", label: `Type ${confirm} to confirm`, required: true }];
  const form = useRef();
  const ownState = useState(() => initialValues(fields));
  const [values, setValues] = state ?? ownState;
  const [result, setResult] = useState();
  const [progress, setProgress] = useState();
  const [canceled] = useState(() => new AbortController());
  const { busy, error, run } = useSubmit(form);
  useEffect(() => () => canceled.abort(), []);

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
      <div class="buttons"><button class="primary" ref=${(b) => b?.focus()} onClick=${onDone}>Done</button></div>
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

/** A form that fills a page, and keeps its input as a draft. */
export function PageForm(props) {
  const [draft, setDraft] = useDraft();
  const initial = initialValues(props.fields);
  const setValues = (change) =>
    setDraft((old) => {
      const values = change(old?.values ?? initial);
      return same(values, initial) ? undefined : { values };
    });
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

/** A modal dialog. Without `onClose`, the user cannot dismiss it. */
export function Dialog({ title, onClose, children }) {
  const ref = useRef();
  const id = useId();
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog.showModal();
    return () => dialog.close(); // returns the focus to where it was
  }, []);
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

const openAction = createStore(null);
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

// An action has a `label`, and an `href`, a function `run`, or the properties of a Form. `role` is
// the role that it needs (default edit), `done` the message after its success, and `then` a function
// to call afterward. Only a `primary` or `visible` action stays outside the menu.

export async function perform(action) {
  if (!action.run) return openAction.set(action);
  try {
    await action.run();
    if (action.done) toast(action.done);
  } catch (error) {
    toast(capitalize(error.message), "failing");
  }
  refresh();
}

export function ActionButton({ action, small }) {
  const [busy, setBusy] = useState(false);
  async function onClick(event) {
    if (busy || event.detail > 1) return; // a double click counts once
    setBusy(true);
    await perform(action);
    setBusy(false);
  }
  if (!action || !can(action.role ?? "edit")) return null;
  const style = `button ${action.primary ? "primary" : ""} ${small ? "small" : ""} ${action.danger ? "destructive" : ""}`;
  if (action.href) return html`<a class=${style} href=${action.href}>${action.label}</a>`;
  return html`<button type="button" class=${style} aria-busy=${busy} onClick=${onClick}>${action.label}</button>`;
}

/** Buttons for the actions that the user may perform. Falsy entries are skipped. */
export function Actions({ of }) {
  const menu = useRef();
  const allowed = of.filter((action) => action && can(action.role ?? "edit"));
  const hidden = allowed.length > 2 ? allowed.filter((action) => !action.primary && !action.visible) : [];
  const button = (action) => html`<${ActionButton} key=${action.label} action=${action} />`;
  const close = () => {
    menu.current.open = false;
    menu.current.firstChild.focus();
  };
  function onKeyDown(event) {
    if (event.key === "Escape") close();
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step) return;
    event.preventDefault();
    menu.current.open = true;
    const items = [...menu.current.lastChild.children];
    const current = items.indexOf(event.target);
    const entryIndex = step > 0 ? 0 : -1;
    const next = current < 0 ? entryIndex : (current + step) % items.length;
    items.at(next).focus();
  }
  function onFocusOut({ relatedTarget }) {
    if (relatedTarget && !menu.current.contains(relatedTarget)) menu.current.open = false;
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

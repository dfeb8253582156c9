import { html, useEffect, useRef, useState } from "../lib/core.js";
import { Consequences, isDestructive } from "./consequences.js";
import { creationURLs, discardDrafts, useDraft } from "./drafts.js";
import { concerns, Fields, initialValues, useSubmit } from "./form.js";
import { capitalize, same } from "./format.js";
import { delay, useTask } from "./live.js";
import { Card, Diff, Equivalent, Notice, useElement } from "./ui.js";

/** @import * as CodeMirror from "../lib/editor.js" */

/**
 * A YAML editor that marks problems.
 * @param {object} props
 * @param {string} props.name
 * @param {string} props.value
 * @param {(text: string) => void} props.onChange
 * @param {UI.Problem[]} props.problems
 * @param {boolean} props.readOnly
 */
function CodeEditor({ name, value, onChange, problems, readOnly }) {
  const parent = useElement();
  /** @type {UI.State<{ cm: typeof CodeMirror, view: CodeMirror.EditorView } | undefined>} */
  const [editor, setEditor] = useState();
  /** @type {UI.State<Error | undefined>} */
  const [error, setError] = useState();
  const latest = useRef({ value, onChange });
  latest.current = { value, onChange };

  useTask(
    async (signal) => {
      const cm = await import("../lib/editor.js").catch(setError);
      if (!cm || signal.aborted) return;
      const view = new cm.EditorView({
        parent: parent.current,
        doc: latest.current.value,
        extensions: [
          cm.lineNumbers(),
          cm.lintGutter(),
          cm.history(),
          cm.keymap.of([...cm.defaultKeymap, ...cm.historyKeymap]),
          cm.yaml(),
          cm.syntaxHighlighting(cm.classHighlighter),
          cm.EditorState.readOnly.of(readOnly),
          cm.EditorView.lineWrapping,
          cm.EditorView.cspNonce.of(document.documentElement.dataset.nonce ?? ""),
          cm.EditorView.contentAttributes.of({ "aria-label": name, tabindex: "0" }),
          cm.EditorView.updateListener.of((update) => {
            const editedByUser = update.docChanged && !update.transactions[0].isUserEvent("reset");
            if (editedByUser) latest.current.onChange(update.state.doc.toString());
          }),
        ],
      });
      signal.addEventListener("abort", () => view.destroy());
      setEditor({ cm, view });
    },
    [readOnly],
  );

  useEffect(() => {
    const doc = editor?.view.state.doc;
    const { value } = latest.current;
    if (doc && doc.toString() !== value) {
      editor.view.dispatch({ changes: { from: 0, to: doc.length, insert: value }, userEvent: "reset" });
    }
  }, [editor, value]);

  useEffect(() => {
    if (!editor) return;
    const { state } = editor.view;
    /** @type {import("@codemirror/lint").Diagnostic[]} */
    const marks = problems.flatMap(({ line, message, warning }) => {
      if (!line) return [];
      const { from, to, text } = state.doc.line(Math.min(line, state.doc.lines));
      return { from: from + text.search(/\S|$/), to, message, severity: warning ? "warning" : "error" };
    });
    editor.view.dispatch(editor.cm.setDiagnostics(state, marks));
  }, [editor, JSON.stringify(problems)]);

  /** @param {number} line */
  function goTo(line) {
    if (!editor) return;
    const { doc } = editor.view.state;
    editor.view.dispatch({ selection: { anchor: doc.line(Math.min(line, doc.lines)).from }, scrollIntoView: true });
    editor.view.focus();
  }

  return html`
    ${error && html`<${Notice}>The editor could not be loaded. Reload the page.<//>`}
    <div class="editor" ref=${parent}></div>
    <ul class="problems" aria-label="Problems" aria-live="polite">
      ${problems.map(
        ({ line = 0, field, message, warning }) => html`
          <li class=${warning ? "warning" : "failing"}>
            ${line > 0 && html`<button type="button" class="small" onClick=${() => goTo(line)}>Line ${line}</button>`}
            <span>${field && `${field}: `}${message}</span>
          </li>
        `,
      )}
    </ul>
  `;
}

/**
 * Edits a text that someone else may change on the server in the meantime.
 * @param {UI.Editor} props
 */
export function SourceEditor({
  name,
  source: loaded,
  creating,
  readOnly,
  fields = [],
  save,
  saveLabel = "Save",
  preview,
  consequences,
  lint,
  locate,
  equivalent,
}) {
  const form = useElement();
  const [draft, setDraft] = useDraft();
  /** @type {UI.State<{ source: string, replaces: string } | undefined>} */
  const [saved, setSaved] = useState();
  const [lints, setLints] = useState(/** @type {UI.Problem[]} */ ([]));
  /** @type {UI.State<{ text: string, values: UI.Values, content: UI.Content } | undefined>} */
  const [effects, setEffects] = useState();
  /** @type {UI.State<{ text: string, list: API.Consequence[] } | undefined>} */
  const [warning, setWarning] = useState();
  const { busy, error, run, clear } = useSubmit(form);

  // After a save, `loaded` is out of date until the next refresh. Show the saved text in the meantime.
  const outdated = saved?.replaces === loaded && !error?.diff;
  useEffect(() => {
    if (!outdated) setSaved(undefined);
  }, [saved, outdated]);
  const source = outdated ? saved.source : loaded;

  const unedited = { text: source, base: source, values: initialValues(fields) };
  const { text, base, values } = { ...unedited, ...draft };
  const dirty = text !== source;
  const changedOnServer = !creating && !busy && base !== source;
  const conflict = dirty && changedOnServer;

  /** @param {(old: UI.Draft) => Partial<UI.Draft>} change */
  function edit(change) {
    setDraft((old = unedited) => {
      const next = { ...old, ...change(old) };
      const edited = next.text !== source || !same(next.values, unedited.values);
      return edited ? next : undefined;
    });
  }

  /** @param {string} text */
  function onChange(text) {
    edit(() => ({ text }));
    if (error) clear();
  }

  useTask(
    async (signal) => {
      await delay(500, signal);
      if (!lint || signal.aborted) return;
      const found = await lint(text, values).catch((e) => [{ message: `Not checked: ${e.message}`, warning: true }]);
      if (!signal.aborted) setLints(found);
    },
    [text, values.engine],
  );

  /** @param {Event} event */
  function onSubmit(event) {
    event.preventDefault();
    if (conflict) return;
    run(async () => {
      const urls = creationURLs();
      const list = (await consequences?.(text)) ?? [];
      const confirmed = same(warning, { text, list });
      if (list.some(isDestructive) && !confirmed) return setWarning({ text, list });
      setWarning(undefined);
      const stored = (await save(text, values, base)) ?? text;
      if (creating) return discardDrafts(urls);
      setSaved({ source: stored, replaces: loaded });
      // Keep what was typed while the request ran.
      setDraft((old) => (old && old.text !== text ? { ...old, base: stored } : undefined));
    });
  }

  function keepMyText() {
    edit(() => ({ base: source }));
    clear();
  }

  function discard() {
    setDraft();
    clear();
  }

  async function dryRun() {
    const content = await preview?.(text, values);
    setEffects({ text, values, content });
  }

  /** @type {UI.SetValues} */
  const setValues = (change) => edit((old) => ({ values: change(old.values) }));

  // Causes that are not about one of the fields are about the text.
  const causes = (error?.causes ?? []).filter((cause) => !fields.some((field) => concerns(field, cause)));
  const problems =
    causes.length > 0 ? causes.map((cause) => ({ line: locate?.(text, cause.field ?? ""), ...cause })) : lints;
  const showError = error && !error.causes?.length && !conflict;
  const effectsAreCurrent = effects?.text === text && same(effects.values, values);
  const warned = warning?.text === text;
  const hasInput = dirty || creating;
  return html`
    <form class="form" ref=${form} onSubmit=${onSubmit}>
      ${fields.length > 0 && html`<${Fields} fields=${fields} values=${values} setValues=${setValues} error=${error} />`}
      ${
        conflict &&
        html`
          <${Notice} health="warning">
            <strong>This was changed by someone else while you were editing.</strong> Their change is below. To keep it,
            make it in your text too.
            <${Diff} before=${base} after=${source} />
            <button type="button" onClick=${keepMyText}>Continue with my text</button>
          <//>
        `
      }
      <div>
        <${CodeEditor}
          name=${name}
          value=${text}
          onChange=${onChange}
          problems=${problems}
          readOnly=${Boolean(readOnly)}
        />
      </div>
      ${showError && html`<${Notice}>${capitalize(error.message)}<//>`}
      ${dirty && !creating && html`<${Card} title="Your changes"><${Diff} before=${source} after=${text} /><//>`}
      ${warned ? html`<${Consequences} of=${warning.list} />` : effectsAreCurrent && effects.content}
      ${
        !readOnly &&
        html`
          ${equivalent && html`<${Equivalent} text=${equivalent(text, values)} />`}
          <div class="buttons">
            ${draft && html`<button type="button" onClick=${discard}>Discard changes</button>`}
            ${preview && html`<button type="button" onClick=${() => run(dryRun)}>Dry run</button>`}
            <button class=${warned ? "danger" : "primary"} aria-busy=${busy} disabled=${conflict || !hasInput}>
              ${warned ? `${saveLabel} anyway` : saveLabel}
            </button>
          </div>
        `
      }
    </form>
  `;
}

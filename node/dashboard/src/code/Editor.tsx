import { indentWithTab } from '@codemirror/commands'
import { indentUnit, syntaxHighlighting } from '@codemirror/language'
import { EditorState, StateEffect } from '@codemirror/state'
import { EditorView, keymap } from '@codemirror/view'
import { classHighlighter } from '@lezer/highlight'
import { basicSetup } from 'codemirror'
import { type ReactNode, useEffect, useEffectEvent, useRef, useState } from 'react'

import { loadLanguage } from './languages'

const tint = (percent: number): string => `color-mix(in srgb, var(--chart) ${percent}%, transparent)`

const THEME = EditorView.theme({
  '&': { height: '100%', fontSize: '13px' },
  '&.cm-focused': { outline: 'none' },
  '.cm-scroller': { fontFamily: 'var(--font-mono)', lineHeight: '1.6' },
  '.cm-gutters, .cm-panels, .cm-tooltip, .cm-button, .cm-textfield, .cm-foldPlaceholder': {
    background: 'var(--surface)',
    color: 'var(--text-dimmed)',
    borderColor: 'var(--border)',
  },
  '.cm-lineNumbers': { minWidth: '36px' },
  '.cm-cursor': { borderColor: 'var(--text)' },
  '.cm-activeLine, .cm-activeLineGutter': { background: tint(6) },
  '.cm-selectionBackground, .cm-selectionMatch': { background: `${tint(25)} !important` },
})

interface Props {
  fileName: string
  /** Later values are ignored. Change the component's `key` to load another text. */
  initialText: string
  onChange: (text: string) => void
  onSave: () => void
}

export default function Editor({ fileName, initialText, onChange, onSave }: Props): ReactNode {
  const containerRef = useRef<HTMLDivElement>(null)
  const [doc] = useState(initialText)
  const handleChange = useEffectEvent(onChange)
  const handleSave = useEffectEvent(() => {
    onSave()
    return true
  })
  useEffect(() => {
    if (!containerRef.current) return
    const extensions = [
      basicSetup,
      THEME,
      syntaxHighlighting(classHighlighter),
      indentUnit.of(/^(\t| {4}| {2})\S/m.exec(doc)?.[1] ?? '    '),
      keymap.of([indentWithTab, { key: 'Mod-s', run: () => handleSave() }]),
      // CodeMirror would otherwise normalize mixed line endings.
      doc.includes('\r') ? EditorState.lineSeparator.of('\n') : [],
      EditorView.contentAttributes.of({ 'aria-label': 'Content', tabindex: '0' }),
      EditorView.updateListener.of(({ docChanged, state }) => docChanged && handleChange(state.doc.toString())),
    ]
    const view = new EditorView({ parent: containerRef.current, doc, extensions })
    void loadLanguage(fileName).then((language) => language && view.dispatch({ effects: StateEffect.appendConfig.of(language) }))
    return () => view.destroy()
  }, [doc, fileName])
  return <div ref={containerRef} style={{ height: '100%' }} />
}

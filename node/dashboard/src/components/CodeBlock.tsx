import { Box, Paper } from '@mantine/core'
import { useTimeout } from '@mantine/hooks'
import { Check, Copy } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { useAction } from './feedback'
import { IconButton } from './IconButton'

const CONFIRMATION_MS = 2_000

/** The Clipboard API needs HTTPS. Otherwise, fall back to the copy command. */
async function copyText(text: string): Promise<void> {
  if (window.isSecureContext) return navigator.clipboard.writeText(text)
  const handleCopy = (event: ClipboardEvent): void => {
    event.clipboardData?.setData('text/plain', text)
    event.preventDefault()
  }
  document.addEventListener('copy', handleCopy)
  const isCopied = document.execCommand('copy')
  document.removeEventListener('copy', handleCopy)
  if (!isCopied) throw new Error('The browser refused to copy the text. Select it and copy it with the keyboard.')
}

/** Shows `text` with a copy button. `children` replace the visible text, but not the copied text. */
export function CodeBlock({ text, children = text }: { text: string; children?: ReactNode }): ReactNode {
  const [isCopied, setCopied] = useState(false)
  const resetTimer = useTimeout(() => setCopied(false), CONFIRMATION_MS)
  const copy = useAction(async () => {
    await copyText(text)
    setCopied(true)
    resetTimer.start()
  })
  return (
    <Paper withBorder pos="relative" bg="var(--page)">
      <Box component="pre" m={0} p="sm" pr={44} fz={13} ff="monospace" style={{ whiteSpace: 'pre-wrap', overflowWrap: 'anywhere' }}>
        {children}
      </Box>
      <IconButton label={isCopied ? 'Copied' : 'Copy'} Icon={isCopied ? Check : Copy} pos="absolute" top={8} right={8} onClick={() => copy.mutate()} />
    </Paper>
  )
}

import '@xterm/xterm/css/xterm.css'

import { Button, Group, Paper, Text } from '@mantine/core'
import { FitAddon } from '@xterm/addon-fit'
import { Terminal as Emulator } from '@xterm/xterm'
import { type ReactNode, useEffect, useRef, useState } from 'react'

import type { Sandbox } from '../../api/client'
import { StateBadge } from '../../components/values'
import { type ConnectionStatus, attach } from './pty'

const BACKGROUND = '#000'
const HINTS = {
  connecting: 'Your input will be sent when the terminal is ready.',
  connected: 'Shift+Tab leaves the terminal. The session keeps running when you leave this page.',
}

export default function Terminal({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [attempt, setAttempt] = useState(0)
  return <Session key={attempt} sandboxId={sandbox.id} onReconnect={() => setAttempt(attempt + 1)} />
}

function Session({ sandboxId, onReconnect }: { sandboxId: string; onReconnect: () => void }): ReactNode {
  const containerRef = useRef<HTMLDivElement>(null)
  const [status, setStatus] = useState<ConnectionStatus>({ state: 'connecting' })
  useEffect(() => {
    if (!containerRef.current) return
    const fontFamily = getComputedStyle(containerRef.current).getPropertyValue('--font-mono')
    const emulator = new Emulator({ cursorBlink: true, fontFamily, fontSize: 13, screenReaderMode: true, theme: { background: BACKGROUND } })
    const fitAddon = new FitAddon()
    emulator.loadAddon(fitAddon)
    emulator.open(containerRef.current)
    fitAddon.fit()
    emulator.focus()
    emulator.attachCustomKeyEventHandler((event) => !(event.key === 'Tab' && event.shiftKey))
    const detach = attach(emulator, sandboxId, setStatus)
    const observer = new ResizeObserver(() => fitAddon.fit())
    observer.observe(containerRef.current)
    return () => {
      observer.disconnect()
      detach()
      emulator.dispose()
    }
  }, [sandboxId])
  return (
    <>
      <Group gap="sm" mb="xs" mih={26} role="status">
        <StateBadge state={status.state} />
        <Text c="dimmed">{status.state === 'disconnected' ? status.reason : HINTS[status.state]}</Text>
        {status.state === 'disconnected' ? (
          <Button size="compact-sm" onClick={onReconnect}>
            Reconnect
          </Button>
        ) : null}
      </Group>
      <Paper withBorder p="sm" bg={BACKGROUND} style={{ overflow: 'hidden' }}>
        <div ref={containerRef} style={{ height: 'calc(100dvh - 315px)', minHeight: 240 }} />
      </Paper>
    </>
  )
}

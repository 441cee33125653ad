import '@xterm/xterm/css/xterm.css'

import { Text } from '@mantine/core'
import { FitAddon } from '@xterm/addon-fit'
import { Terminal as Screen } from '@xterm/xterm'
import { type ReactNode, useEffect, useRef, useState } from 'react'

import { ApiError, type Sandbox, api, bodyOf, toolbox } from '../../api/client'
import { errorMessage } from '../../components/feedback'

/** Each window has one session per sandbox, which keeps running while other pages are shown. */
function idOfThisWindow(): string {
  const id = sessionStorage.getItem('atoll-terminal') ?? crypto.getRandomValues(new Uint32Array(2)).join('')
  sessionStorage.setItem('atoll-terminal', id)
  return `dashboard-${id}`
}

function post(sandbox: Sandbox, path: string, body: object): Promise<Response> {
  const headers = { 'content-type': 'application/json' }
  return toolbox(sandbox.id, path, { method: 'POST', headers, body: JSON.stringify(body) })
}

/** Browsers cannot set WebSocket headers, so the sandbox's token goes in the URL. */
async function connect(sandbox: Sandbox, id: string, cols: number, rows: number): Promise<WebSocket> {
  const path = { sandboxIdOrName: sandbox.id, port: 1 }
  const { token } = await bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/preview-url', { params: { path } }))
  try {
    await post(sandbox, '/process/pty', { id, cols, rows })
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 409)) throw error
    // The session already exists. A resize makes its programs redraw.
    await post(sandbox, `/process/pty/${id}/resize`, { cols: cols - 1, rows })
  }
  const address = new URL(`/toolbox/${sandbox.id}/process/pty/${id}/connect`, window.location.href)
  address.protocol = address.protocol.replace('http', 'ws')
  address.searchParams.set('DAYTONA_SANDBOX_AUTH_KEY', token)
  const socket = new WebSocket(address)
  socket.binaryType = 'arraybuffer'
  return socket
}

export default function Terminal({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const place = useRef<HTMLDivElement>(null)
  const [ended, setEnded] = useState<string>()
  const first = useRef(sandbox)
  useEffect(() => {
    if (!place.current) return
    const screen = new Screen({ cursorBlink: true, fontSize: 14, screenReaderMode: true, theme: { background: '#101418' } })
    const fit = new FitAddon()
    screen.loadAddon(fit)
    screen.open(place.current)
    fit.fit()
    screen.focus()
    screen.attachCustomKeyEventHandler((event) => !(event.key === 'Tab' && event.shiftKey))
    let left = false
    let close = (): void => undefined
    const run = async (): Promise<void> => {
      const id = idOfThisWindow()
      const resize = ({ cols, rows }: { cols: number; rows: number }): void => {
        post(first.current, `/process/pty/${id}/resize`, { cols, rows }).catch(() => undefined)
      }
      const socket = await connect(first.current, id, screen.cols, screen.rows)
      close = () => socket.close()
      if (left) return close()
      socket.onopen = () => resize(screen)
      // Text frames are control messages, and binary frames are output.
      socket.onmessage = ({ data }: MessageEvent<ArrayBuffer | string>) => {
        if (typeof data !== 'string') screen.write(new Uint8Array(data))
      }
      socket.onclose = () => left || setEnded('The terminal session has ended.')
      screen.onData((typed) => socket.readyState === WebSocket.OPEN && socket.send(new TextEncoder().encode(typed)))
      screen.onResize(resize)
    }
    run().catch((error: unknown) => left || setEnded(errorMessage(error)))
    const resized = new ResizeObserver(() => fit.fit())
    resized.observe(place.current)
    return () => {
      left = true
      resized.disconnect()
      close()
      screen.dispose()
    }
  }, [])
  return (
    <>
      <div ref={place} style={{ height: 'calc(100dvh - 260px)', minHeight: 240 }} />
      <Text mt="xs" size="sm" role="status">
        {ended ?? 'Shift+Tab leaves the terminal. The session keeps running when you leave this page.'}
      </Text>
    </>
  )
}

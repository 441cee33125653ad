// What is done to many sandboxes at once.

import { Button, Group, Progress, Text } from '@mantine/core'
import { type ReactNode, useRef, useState } from 'react'

import { ApiError, type SandboxListItem, api } from '../../api/client'
import { Confirm, useAction, words } from '../../parts/notes'

/** A browser has six connections to a node, and the list needs one. */
const AT_ONCE = 4
const NAMED = 20

const at = (sandboxIdOrName: string) => ({ params: { path: { sandboxIdOrName } } })
const ORDERS = {
  Start: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/start', at(id)),
  Stop: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/stop', at(id)),
  Archive: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/archive', at(id)),
  Fork: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/fork', { ...at(id), body: {} }),
  Delete: (id: string) =>
    api.DELETE('/sandbox/{sandboxIdOrName}', at(id)).catch((error: unknown) => {
      if (!(error instanceof ApiError && error.status === 404)) throw error
    }),
}
type Order = keyof typeof ORDERS

interface OrdersProps {
  chosen: SandboxListItem[]
  /** With those for which it was carried out. The others stay chosen. */
  onDone: (done: SandboxListItem[]) => void
}

export function Orders({ chosen, onDone }: OrdersProps): ReactNode {
  const [progress, setProgress] = useState({ tried: 0, of: 0 })
  const isWanted = useRef(true)
  const order = useAction(async (order: Order) => {
    const done: SandboxListItem[] = []
    const failed = new Map<SandboxListItem, unknown>()
    const work = async (waiting: SandboxListItem[]): Promise<void> => {
      for (let row = waiting.pop(); row && isWanted.current; row = waiting.pop()) {
        try {
          await ORDERS[order](row.id)
          failed.delete(row)
          done.push(row)
        } catch (error) {
          failed.set(row, error)
        }
        setProgress({ tried: done.length + failed.size, of: chosen.length })
      }
    }
    isWanted.current = true
    setProgress({ tried: 0, of: chosen.length })
    const waiting = newestLast(chosen)
    await Promise.all(Array.from({ length: AT_ONCE }, () => work(waiting)))
    // What has copies cannot be deleted, and may have been tried beside one of them.
    if (order === 'Delete') await work(newestLast([...failed.keys()]))
    onDone(done)
    const [first] = failed
    if (first) throw new Error(`${failed.size} of ${chosen.length}. ${first[0].name}: ${words(first[1])}`)
  }, 'sandboxes')

  if (order.isPending) {
    return (
      <Group gap="xs">
        <Progress aria-label={order.variables} value={progress.of && (100 * progress.tried) / progress.of} w={160} />
        <Text size="sm">{`${order.variables}: ${progress.tried} of ${progress.of}`}</Text>
        <Button size="compact-sm" variant="default" onClick={() => (isWanted.current = false)}>
          Leave the rest
        </Button>
      </Group>
    )
  }
  if (!chosen.length) return null
  const named = chosen.slice(0, NAMED).map((row) => row.name)
  return (
    <Group gap="xs">
      {(['Start', 'Stop', 'Archive', 'Fork'] as const).map((one) => (
        <Button key={one} size="compact-sm" variant="light" onClick={() => order.mutate(one)}>
          {one} {chosen.length}
        </Button>
      ))}
      <Confirm
        label={`Delete ${chosen.length}`}
        question={`Their files are lost: ${named.join(', ')}${chosen.length > NAMED ? ` and ${chosen.length - NAMED} more` : ''}`}
        onConfirm={() => order.mutate('Delete')}
      />
    </Group>
  )
}

/** They are taken from the end, so that a copy goes before what it was made of. */
function newestLast(rows: SandboxListItem[]): SandboxListItem[] {
  return rows.toSorted((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
}

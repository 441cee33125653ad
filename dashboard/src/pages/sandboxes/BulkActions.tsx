// Actions on several selected sandboxes.

import { Button, Group, Progress, Text } from '@mantine/core'
import { type ReactNode, useRef, useState } from 'react'

import type { SandboxListItem } from '../../api/client'
import { Confirm, errorMessage, useAction } from '../../components/feedback'
import { decimal } from '../../format'
import { ACTIONS, type ActionName } from './actions'

/** A browser allows six connections per host, and the list needs one of them. */
const AT_ONCE = 4
const NAMED = 20

interface BulkActionsProps {
  chosen: SandboxListItem[]
  /** Called with the sandboxes for which the action succeeded. The others stay selected. */
  onDone: (done: SandboxListItem[]) => void
}

export function BulkActions({ chosen, onDone }: BulkActionsProps): ReactNode {
  const [progress, setProgress] = useState({ tried: 0, of: 0 })
  const isWanted = useRef(true)
  const action = useAction(async (action: ActionName) => {
    const done: SandboxListItem[] = []
    const failed = new Map<SandboxListItem, unknown>()
    const work = async (waiting: SandboxListItem[]): Promise<void> => {
      for (let row = waiting.pop(); row && isWanted.current; row = waiting.pop()) {
        try {
          await ACTIONS[action].run(row.id)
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
    // Retry parents, which cannot be deleted until their forks are gone.
    if (action === 'Delete') await work(newestLast([...failed.keys()]))
    onDone(done)
    const [first] = failed
    if (first) throw new Error(`${failed.size} of ${chosen.length} failed. ${first[0].name}: ${errorMessage(first[1])}`)
  }, 'sandboxes')

  if (action.isPending) {
    return (
      <Group gap="xs">
        <Progress aria-label={action.variables} value={progress.of && (100 * progress.tried) / progress.of} w={160} />
        <Text>{`${action.variables}: ${progress.tried} of ${progress.of}`}</Text>
        <Button size="compact-sm" variant="default" onClick={() => (isWanted.current = false)}>
          Cancel remaining
        </Button>
      </Group>
    )
  }
  if (!chosen.length) return null
  const named = chosen.slice(0, NAMED).map((row) => row.name)
  return (
    <Group gap="xs">
      <Text size="xs">{decimal(chosen.length)} selected</Text>
      {(['Start', 'Stop', 'Archive', 'Fork'] as const).map((one) => (
        <Button key={one} size="compact-sm" variant="default" onClick={() => action.mutate(one)}>
          {one}
        </Button>
      ))}
      <Confirm
        label={`Delete ${decimal(chosen.length)}`}
        question={`This permanently deletes these sandboxes and their files: ${named.join(', ')}${chosen.length > NAMED ? ` and ${chosen.length - NAMED} more` : ''}`}
        onConfirm={() => action.mutate('Delete')}
      />
    </Group>
  )
}

/** Workers take rows from the end, so forks are processed before their parents. */
function newestLast(rows: SandboxListItem[]): SandboxListItem[] {
  return rows.toSorted((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
}

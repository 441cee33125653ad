// Invalidates queries when the node reports that a sandbox or snapshot has changed.

import { useQueryClient } from '@tanstack/react-query'
import { useEffect } from 'react'
import { io } from 'socket.io-client'

import { chosenOrganization, token } from '../session'

const SANDBOXES = ['sandbox.state.updated', 'sandbox.created']
const SNAPSHOTS = ['snapshot.created', 'snapshot.state.updated', 'snapshot.removed']

/** Events within this interval cause a single refetch. */
const GATHER_MS = 250
/** The minimum pause between refetches, because a large organization produces events constantly. */
const REST_MS = 750

const pause = (ms: number): Promise<void> => new Promise((over) => setTimeout(over, ms))

export function useEvents(): void {
  const queries = useQueryClient()
  useEffect(() => {
    const organizationId = chosenOrganization()
    const socket = io({
      path: '/api/socket.io/',
      transports: ['websocket'],
      query: organizationId ? { organizationId } : {},
      // Get the credential for each connection, because the previous one may have expired.
      auth: (give) => {
        token().then(
          (token) => give({ token }),
          () => give({}),
        )
      },
    })
    let isOver = false
    const stale = new Set<string>()
    const followed = new Set<string>()
    const follow = async (what: string): Promise<void> => {
      followed.add(what)
      while (stale.has(what) && !isOver) {
        await pause(GATHER_MS)
        stale.delete(what)
        // Cancelling a running fetch would starve a slow node. That fetch may predate the change, however.
        if (queries.isFetching({ queryKey: [what] })) stale.add(what)
        await queries.invalidateQueries({ queryKey: [what] }, { cancelRefetch: false })
        await pause(REST_MS)
      }
      followed.delete(what)
    }
    const changed = (what: string): void => {
      stale.add(what)
      if (!followed.has(what)) void follow(what)
    }
    for (const event of SANDBOXES) socket.on(event, () => changed('sandboxes'))
    for (const event of SNAPSHOTS) socket.on(event, () => changed('snapshots'))
    return () => {
      socket.close()
      isOver = true
    }
  }, [queries])
}

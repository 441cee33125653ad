// Nodes say when a sandbox or snapshot changes. Whoever shows them asks again.

import { useQueryClient } from '@tanstack/react-query'
import { useEffect } from 'react'
import { io } from 'socket.io-client'

import { chosenOrganization, token } from '../session'

const SANDBOXES = ['sandbox.state.updated', 'sandbox.created']
const SNAPSHOTS = ['snapshot.created', 'snapshot.state.updated', 'snapshot.removed']

/** Many changes at once are one reason to ask. */
const GATHER_MS = 250
/** Between an answer and the next question: in a large organization something changes all the time. */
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
      // Asked for at every connection: the one of the last may have ended.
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
        // What is under way is not given up, or a slow node would never be heard. Its answer may be older than the change, though.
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

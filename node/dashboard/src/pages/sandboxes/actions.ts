// The lifecycle actions of a sandbox, and the states that allow them.

import { Archive, CircleStop, GitFork, LifeBuoy, Pause, Play, Trash2 } from 'lucide-react'

import { ApiError, type SandboxListItem, api } from '../../api/client'
import { discardDrafts } from '../sandbox/files/drafts'

const sandboxParams = (sandboxIdOrName: string) => ({ params: { path: { sandboxIdOrName } } })

async function deleteSandbox(id: string): Promise<void> {
  try {
    await api.DELETE('/sandbox/{sandboxIdOrName}', sandboxParams(id))
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 404)) throw error
  }
  discardDrafts(id)
}

export const ACTIONS = {
  Start: { Icon: Play, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/start', sandboxParams(id)) },
  Stop: { Icon: CircleStop, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/stop', sandboxParams(id)) },
  Pause: { Icon: Pause, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/pause', sandboxParams(id)) },
  Archive: { Icon: Archive, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/archive', sandboxParams(id)) },
  Recover: { Icon: LifeBuoy, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/recover', sandboxParams(id)) },
  Fork: { Icon: GitFork, run: (id: string) => api.POST('/sandbox/{sandboxIdOrName}/fork', { ...sandboxParams(id), body: {} }) },
  Delete: { Icon: Trash2, run: deleteSandbox },
}
export type ActionName = keyof typeof ACTIONS

const TRANSITIONS: Partial<Record<SandboxListItem['state'], ActionName[]>> = {
  started: ['Stop', 'Pause'],
  paused: ['Start', 'Stop'],
  stopped: ['Start', 'Archive'],
  archived: ['Start'],
}

/** Lists the actions that change the sandbox's state, the most common one first. */
export function getTransitions({ state, recoverable }: Pick<SandboxListItem, 'state' | 'recoverable'>): ActionName[] {
  return [...(TRANSITIONS[state] ?? []), ...(recoverable ? (['Recover'] as const) : [])]
}

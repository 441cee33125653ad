import { Loader, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useEffect } from 'react'
import { useParams, useSearchParams } from 'react-router'

import { api, bodyOf } from '../api/client'
import { Failed } from '../components/feedback'

/** The token lasts as long as the cookie that it sets, so that revoking the token also revokes the cookie. */
const TOKEN_SECONDS = 3600
const LOOP_WITHIN_MS = 5_000

/** Returns the URL that sets the preview's cookie. `host` is untrusted, so it must be a domain of this preview. */
async function returnUrl(id: string, port: number, query: URLSearchParams): Promise<string> {
  const visit = `preview ${id} ${port} ${query.get('host')}`
  if (Date.now() - Number(sessionStorage.getItem(visit)) < LOOP_WITHIN_MS) throw new Error('Allow cookies to open this preview.')
  const params = { path: { sandboxIdOrName: id, port }, query: { expiresInSeconds: TOKEN_SECONDS } }
  const { url, token, sandboxId } = await bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url', { params }))
  const back = new URL('/.atoll/login', url.replace(token, sandboxId))
  const domain = (await bodyOf(api.GET('/domains'))).find(({ name }) => name === query.get('host'))
  if (domain?.sandboxId === sandboxId && domain.port === port) back.hostname = domain.name
  back.search = `token=${token}&path=${encodeURIComponent(query.get('path') ?? '/')}`
  sessionStorage.setItem(visit, String(Date.now()))
  return back.href
}

/** Nodes redirect browsers here when they open a private preview without a credential. */
export function Preview(): ReactNode {
  const { id = '', port = '' } = useParams()
  const [query] = useSearchParams()
  const { data: back, error } = useQuery({ queryKey: ['preview', id, port], queryFn: () => returnUrl(id, Number(port), query), retry: false })
  useEffect(() => {
    if (back) window.location.replace(back)
  }, [back])
  return error ? (
    <Stack>
      <Failed error={error} />
      <Text>If the sandbox belongs to another organization, switch to it above and open the preview again.</Text>
    </Stack>
  ) : (
    <Loader aria-label="Opening the preview" />
  )
}

import { Button, Group, Stack, Text } from '@mantine/core'
import { type ReactNode, useState } from 'react'

import { type Sandbox, createSignedPreviewUrl, fetchToolbox } from '../../api/client'
import { useAction } from '../../components/feedback'

const NOVNC_PORT = 6080
const PREVIEW_URL_TTL_SECONDS = 3600

/** The viewer is untrusted sandbox content, so it runs in a frame with a separate origin. */
export function Desktop({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [previewUrl, setPreviewUrl] = useState<string>()
  const open = useAction(async () => {
    await fetchToolbox(sandbox.id, '/computeruse/start', { method: 'POST' })
    const url = await createSignedPreviewUrl(sandbox.id, NOVNC_PORT, PREVIEW_URL_TTL_SECONDS)
    if (new URL(url).pathname !== '/') throw new Error('The desktop viewer needs a preview domain. Ask your administrator to set preview_domain.')
    setPreviewUrl(url)
  })
  return previewUrl ? (
    <iframe
      title={`Desktop of ${sandbox.name}`}
      src={new URL('/vnc.html?autoconnect=true&reconnect=true&resize=scale', previewUrl).href}
      sandbox="allow-scripts allow-same-origin"
      allow="fullscreen"
      referrerPolicy="no-referrer"
      style={{ width: '100%', height: '70vh', border: 0 }}
    />
  ) : (
    <Stack>
      <Text c="dimmed">Sandboxes created from the atoll-desktop snapshot have a desktop that you can share with an agent.</Text>
      <Group>
        <Button loading={open.isPending} onClick={() => open.mutate()}>
          Open desktop
        </Button>
      </Group>
    </Stack>
  )
}

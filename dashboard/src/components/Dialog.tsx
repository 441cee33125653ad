// Forms in modal dialogs.

import { Button, Group, Modal, Stack } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { useMutation } from '@tanstack/react-query'
import type { LucideIcon } from 'lucide-react'
import type { FormEvent, ReactNode } from 'react'

import { Failed } from './feedback'
import { IconButton } from './IconButton'

/** The non-empty fields of a form, by name. */
export type Fields = Record<string, string>

interface DialogProps {
  label: string
  /** The dialog's title, if it differs from the button's label. */
  title?: string
  /** The label of the submit button. */
  action?: string
  /** The form shows the error if this fails. */
  onSubmit: (fields: Fields) => Promise<unknown>
  children: ReactNode
  variant?: string
  size?: string
  /** Replaces the button's text. */
  Icon?: LucideIcon
}

/** A button that opens a form. */
export function Dialog({ label, title = label, action = 'Create', onSubmit, children, variant, size, Icon }: DialogProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  const request = useMutation({ mutationFn: (fields: Fields) => onSubmit(fields), onSuccess: close, gcTime: 0 })
  const show = (): void => {
    if (!request.isPending) request.reset()
    open()
  }
  const submit = (event: FormEvent<HTMLFormElement>): void => {
    event.preventDefault()
    const fields = [...new FormData(event.currentTarget)].filter(
      (field): field is [string, string] => typeof field[1] === 'string' && field[1] !== '',
    )
    // Reopen a form that was closed during the request, so that the error is seen.
    request.mutate(Object.fromEntries(fields), { onError: open })
  }
  return (
    <>
      {Icon ? (
        <IconButton label={label} Icon={Icon} onClick={show} />
      ) : (
        <Button size={size} variant={variant} onClick={show}>
          {label}
        </Button>
      )}
      <Modal opened={opened} onClose={close} title={title} size="lg" closeOnClickOutside={false}>
        <form onSubmit={submit}>
          <Stack>
            {children}
            <Failed error={request.error} />
            <Group justify="flex-end" gap="xs">
              <Button variant="default" onClick={close}>
                Cancel
              </Button>
              <Button type="submit" loading={request.isPending}>
                {action}
              </Button>
            </Group>
          </Stack>
        </form>
      </Modal>
    </>
  )
}

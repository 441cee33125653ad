import { useEffect, useRef } from 'react'
import { useNavigate } from 'react-router'

/** Returns a function that reports whether the component is still mounted, for use after an `await`. */
export function useIsMounted(): () => boolean {
  const isMounted = useRef(false)
  useEffect(() => {
    isMounted.current = true
    return () => {
      isMounted.current = false
    }
  }, [])
  return () => isMounted.current
}

/** Returns a function that navigates only if this component is still mounted. */
export function useNavigateIfMounted(): (path: string) => void {
  const navigate = useNavigate()
  const isMounted = useIsMounted()
  return (path) => {
    if (isMounted()) void navigate(path)
  }
}

package doctor

import (
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

const (
	// PauseWindow is how long a node reports a pause of its process.
	PauseWindow = 5 * time.Minute
	// The doctor warns once pauses reach both limits. A single pause, as in the migration of a virtual machine, needs no action.
	minPauses, minPausedTime = 3, 2 * time.Second
)

// checkPauses reports a node whose process keeps stopping and resuming.
func (e *examination) checkPauses(name string, m schema.Machine) {
	if total := fromSeconds(m.Paused); m.Pauses >= minPauses && total >= minPausedTime {
		e.addf(Warn, NodeLate, "look for a suspended process, swapping or a lack of CPU time",
			"%s has paused %d times in the last %s, for at least %s in total", name, m.Pauses, FormatDuration(PauseWindow), FormatDuration(total))
	}
}

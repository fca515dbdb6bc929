package chaos

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/chaos/schedule"
)

// need is something that a fault requires of the machine.
type need int

const (
	needNetwork need = iota
	needDisk
	needStrace
	needSkewed
	needLinux
	needMemory
	needProcessor
	needBlockIO
)

var faultTable = map[schedule.Kind]struct {
	inject func(*trial, context.Context, injection) (effect, error)
	needs  []need
}{
	schedule.Layout:      {(*trial).changeLayout, nil},
	schedule.Kill:        {(*trial).killOne, nil},
	schedule.KillAll:     {(*trial).killAll, nil},
	schedule.Pause:       {(*trial).suspend, nil},
	schedule.Empty:       {(*trial).restartEmpty, nil},
	schedule.Old:         {(*trial).restartOld, nil},
	schedule.Cut:         {(*trial).partition, []need{needNetwork}},
	schedule.OneWay:      {(*trial).partition, []need{needNetwork}},
	schedule.Bridge:      {(*trial).partition, []need{needNetwork}},
	schedule.Flap:        {(*trial).partition, []need{needNetwork}},
	schedule.Delay:       {(*trial).disturb, []need{needNetwork}},
	schedule.Loss:        {(*trial).disturb, []need{needNetwork}},
	schedule.Duplicate:   {(*trial).disturb, []need{needNetwork}},
	schedule.Corrupt:     {(*trial).disturb, []need{needNetwork}},
	schedule.SlowDisk:    {(*trial).slowDisk, []need{needDisk, needBlockIO}},
	schedule.FrozenDisk:  {(*trial).freezeDisk, []need{needDisk}},
	schedule.FullDisk:    {(*trial).fillDisk, []need{needDisk}},
	schedule.FailingDisk: {(*trial).failDisk, []need{needStrace}},
	schedule.PowerCut:    {(*trial).cutPower, []need{needDisk}},
	schedule.Memory:      {(*trial).limitMemory, []need{needMemory}},
	schedule.Descriptors: {(*trial).limitFiles, []need{needLinux}},
	schedule.Processor:   {(*trial).limitProcessor, []need{needProcessor}},
	schedule.Clock:       {(*trial).skewClock, []need{needSkewed}},
}

// injection is one part of a fault that is about to be injected.
type injection struct {
	*episode
	schedule.Part

	hold time.Duration
}

// victim returns the member that the schedule has chosen, and notes it in the episode.
func (in injection) victim() *host {
	h := in.members[in.Order(len(in.members))[0]]
	in.victims = append(in.victims, h)
	return h
}

// lacks returns the reason why a need cannot be met, or nil.
func (t *trial) lacks(n need) error {
	switch {
	case n == needSkewed && t.Source == "":
		return errors.New("needs --source")
	case n == needSkewed:
		return rig.Installed("go")
	case runtime.GOOS != "linux":
		return errors.New("needs Linux")
	case n == needLinux:
		return nil
	case t.Shared != nil:
		return t.Shared
	case n == needMemory && raceDetector():
		return errors.New("needs a program without the race detector, which takes memory of its own")
	case n == needNetwork:
		return rig.CanNetwork()
	case n == needDisk:
		return rig.CanMount(t.Filesystem)
	case n == needStrace:
		return rig.Installed("strace")
	}
	return map[need]rig.Controller{needMemory: rig.Memory, needProcessor: rig.Processor, needBlockIO: rig.BlockIO}[n].Usable()
}

func raceDetector() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// possible returns the faults that were asked for and can be made here, and notes the others.
func (t *trial) possible() ([]schedule.Mix, error) {
	deck, err := t.deck()
	if err != nil || t.Staging != nil && t.Staging.Script != "" {
		return deck, err
	}
	if t.Staging != nil {
		t.leftOut = append(t.leftOut, "all faults: needs --script")
		return nil, nil
	}
	byReason := make(map[string][]string)
	deck = slices.DeleteFunc(deck, func(m schedule.Mix) bool {
		for _, k := range m {
			for _, n := range faultTable[k].needs {
				if err := t.lacks(n); err != nil {
					byReason[err.Error()] = append(byReason[err.Error()], m.String())
					return true
				}
			}
		}
		return false
	})
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		t.leftOut = append(t.leftOut, strings.Join(byReason[reason], ", ")+": "+reason)
	}
	if len(deck) == 0 {
		return nil, fmt.Errorf("no fault can be injected here; skipped: %s", strings.Join(t.leftOut, "; "))
	}
	return deck, nil
}

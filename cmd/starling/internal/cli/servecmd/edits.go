package servecmd

import (
	"fmt"
	"os"
	"reflect"
	"slices"

	"github.com/alecthomas/kong"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/internal/setting"
)

// loadedFile is the configuration file as the node read it at its start. It is zero if there is no file.
type loadedFile struct {
	fileResolver

	flags     []*kong.Flag
	overrides map[string]bool // see findOverrides
}

// findOverrides returns the settings that a flag or a variable gives. It must be called before kong adds the file's values to k.
func findOverrides(k *kong.Context) map[string]bool {
	overrides := make(map[string]bool)
	for _, f := range k.Selected().Flags {
		overrides[f.Name] = hasVariable(f) || slices.ContainsFunc(k.Path, func(p *kong.Path) bool { return p.Flag == f })
	}
	return overrides
}

// hasVariable reports whether the environment sets a flag.
func hasVariable(f *kong.Flag) bool {
	return slices.ContainsFunc(f.Envs, func(name string) bool { _, ok := os.LookupEnv(name); return ok })
}

const overriddenRemedy = "a flag or an environment variable overrides it"

// warnOfOverrides logs each key of the file that has no effect.
func (f loadedFile) warnOfOverrides(log *zap.Logger) {
	for _, d := range setting.All {
		if _, given := f.values[d.Name]; given && f.overrides[d.Name] {
			log.Warn("ignoring "+d.Name+" in the configuration file: "+overriddenRemedy, doctor.SettingIgnored.Field())
		}
	}
}

// readCurrentValues reads the file again, and fails if the next start could not parse it.
func (f loadedFile) readCurrentValues() (map[string]any, error) {
	if info, err := os.Stat(f.path); f.path == "" || (err == nil && !info.Mode().IsRegular()) {
		return f.values, nil // a second read of a pipe would block, or find it empty
	}
	current, err := openConfig(f.path, f.flags)
	for _, flag := range f.flags {
		if _, given := current.values[flag.Name]; err == nil && given && !f.overrides[flag.Name] {
			err = current.checkValue(*flag.Value)
		}
	}
	return current.values, err
}

// checkValue takes a copy of the flag, and parses into a new variable, so that the running node keeps its setting.
func (r fileResolver) checkValue(flag kong.Value) error {
	text, err := toFlagValue(r.path, flag.Name, r.values[flag.Name])
	if err != nil {
		return err
	}
	if flag.Enum != "" && !flag.EnumMap()[text] {
		return fmt.Errorf("%s: %s must be one of %s", r.path, flag.Name, flag.Enum)
	}
	return flag.Parse(kong.Scan().PushTyped(text, kong.FlagValueToken), reflect.New(flag.Target.Type()).Elem())
}

// warnOfEdits reads the file again, and logs each setting that has changed since the start, with the way to apply it.
func (f loadedFile) warnOfEdits(log *zap.Logger, node string) {
	if f.path == "" {
		return
	}
	edited, err := f.readCurrentValues()
	if err != nil {
		log.Warn("the configuration file is invalid: correct it before the next start", zap.Error(err), doctor.NoStart.Field())
		return
	}
	for _, d := range setting.All {
		if reflect.DeepEqual(f.values[d.Name], edited[d.Name]) {
			continue
		}
		remedy := "restart the node to apply it"
		switch {
		case f.overrides[d.Name]:
			remedy = overriddenRemedy
		case d.Scope == setting.Shared:
			remedy = "make the same edit on all nodes, and restart them one at a time"
		case d.Scope == setting.Fixed:
			remedy = "a restart does not apply it either: " + d.SuggestRemedy(node, "VALUE")
		}
		log.Warn("ignoring the edit of "+d.Name+": "+remedy, doctor.SettingIgnored.Field())
	}
}

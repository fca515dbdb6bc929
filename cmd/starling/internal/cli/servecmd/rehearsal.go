package servecmd

import (
	"context"
	"strings"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node"
)

// ParseFunc parses a serve command line with a new parser for the whole program. The parser must know every command, because
// serve warns about STARLING_ variables that no command uses.
type ParseFunc func(args []string) (*ServeCmd, error)

// Rehearse checks whether a node could start on this machine with the given configuration file, which may be empty.
// It returns the findings, most severe first.
func Rehearse(ctx context.Context, env *base.Env, parse ParseFunc, configFile string) []doctor.Finding {
	core, warnings := observer.New(zap.WarnLevel)
	log := zap.New(core)
	found := []doctor.Finding{}
	cfg, err := rehearsalConfig(env, parse, configFile, log)
	if err == nil {
		found = node.Preflight(ctx, cfg, log)
	} else {
		found = append(found, doctor.Finding{Level: doctor.Fail, Row: doctor.NoStart, Text: "the node cannot start: " + err.Error()})
	}
	for _, line := range warnings.All() {
		row, named := line.ContextMap()[doctor.RowField].(string)
		if !named {
			row = string(doctor.NoStart)
		}
		found = append(found, doctor.Finding{Level: doctor.Warn, Row: doctor.Row(row), Text: line.Message})
	}
	doctor.Sort(found)
	return found
}

// CheckRestart reports what this release would do differently with the configuration file and the data directory of a running node.
func CheckRestart(env *base.Env, parse ParseFunc, configFile string) []doctor.Finding {
	cfg, err := rehearsalConfig(env, parse, configFile, zap.NewNop())
	if err == nil {
		err = node.CheckRestart(cfg)
	}
	switch {
	case err != nil:
		return []doctor.Finding{{Level: doctor.Warn, Row: doctor.BeforeUpgrade, Text: "this release would not start here: " + err.Error()}}
	case cfg.Open && cfg.Redis.Listen != "":
		return []doctor.Finding{{
			Text:   `note that access = "open" lets other machines use the Redis port without a token`,
			Remedy: "remove it from " + configFile + " unless you want that",
		}}
	}
	return nil
}

// rehearsalConfig builds a node's configuration in the same way as starling serve, but writes nothing to
// disk.
func rehearsalConfig(env *base.Env, parse ParseFunc, configFile string, log *zap.Logger) (node.Config, error) {
	args := []string{CommandName}
	if configFile != "" {
		args = append(args, "--"+configFlag+"="+configFile)
	}
	serve, err := parse(args)
	if err != nil {
		return node.Config{}, err
	}
	getenv := env.Getenv
	if !serve.hasIdentity { // supply a dummy secret, so that building the configuration does not create a secret file
		getenv = func(name string) string {
			if name == base.SecretVariable {
				return strings.Repeat("00", secret.MinBytes)
			}
			return env.Getenv(name)
		}
	}
	memory, err := serve.planMemory(getenv, readHostMemory())
	if err != nil {
		return node.Config{}, err
	}
	logResources(log, memory)
	cfg, err := serve.nodeConfig(getenv, log)
	cfg.HeapLimit = int64(memory.heapLimit()) // the disk space that a node reserves depends on it
	return cfg, err
}

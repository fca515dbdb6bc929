package lua

import (
	"time"

	glua "github.com/yuin/gopher-lua"
)

// redisLibrary builds the redis library, through which scripts run commands.
func redisLibrary(r *run) *glua.LTable {
	t := r.functions(map[string]function{
		"call":  func(r *run, ls *glua.LState) int { return r.command(ls, true) },
		"pcall": func(r *run, ls *glua.LState) int { return r.command(ls, false) },
		"error_reply": func(r *run, ls *glua.LState) int {
			message := withCode(r.str(ls, 1))
			r.take(ls, len(message))
			ls.Push((&decoder{run: r}).with("err", glua.LString(message)))
			return 1
		},
		"status_reply": func(r *run, ls *glua.LState) int {
			ls.Push((&decoder{run: r}).with("ok", glua.LString(r.str(ls, 1))))
			return 1
		},
		"sha1hex": func(r *run, ls *glua.LState) int {
			s := r.str(ls, 1)
			r.spend(ls, len(s)/8)
			ls.Push(glua.LString(SHA(s)))
			return 1
		},
		"setresp":            setResp,
		"acl_check_cmd":      checkCommand,
		"breakpoint":         func(_ *run, ls *glua.LState) int { ls.Push(glua.LFalse); return 1 }, // there is no script debugger
		"debug":              func(*run, *glua.LState) int { return 0 },
		"log":                func(*run, *glua.LState) int { return 0 },
		"set_repl":           func(*run, *glua.LState) int { return 0 },
		"replicate_commands": func(_ *run, ls *glua.LState) int { ls.Push(glua.LTrue); return 1 },
	})
	for i, name := range []string{"LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"} {
		t.RawSetString(name, glua.LNumber(i))
	}
	for name, n := range map[string]int{"REPL_NONE": 0, "REPL_AOF": 1, "REPL_SLAVE": 2, "REPL_REPLICA": 2, "REPL_ALL": 3} {
		t.RawSetString(name, glua.LNumber(n))
	}
	t.RawSetString("REDIS_VERSION", glua.LString(Version))
	t.RawSetString("REDIS_VERSION_NUM", glua.LNumber(0x07000f))
	return t
}

// Version is the Redis release whose scripting API this package implements.
const Version = "7.0.15"

func setResp(r *run, ls *glua.LState) int {
	n := checkInt(ls, 1)
	if n != 2 && n != 3 {
		ls.RaiseError("RESP version must be 2 or 3.")
	}
	r.resp3 = n == 3
	return 0
}

// callCommand implements redis.call and redis.pcall. If the command fails, it raises the error if raise is
// set, and otherwise returns the error to the script.
func (r *run) command(ls *glua.LState, raise bool) int {
	answer := r.answer(ls)
	if t, ok := answer.(*glua.LTable); ok && raise {
		if _, failed := t.RawGetString("err").(glua.LString); failed {
			ls.Error(t, 1)
		}
	}
	ls.Push(answer)
	return 1
}

// checkCommand implements redis.acl_check_cmd, which reports whether the script may call a command.
func checkCommand(r *run, ls *glua.LState) int {
	args, wrong := r.words(ls)
	if wrong != "" {
		ls.RaiseError("%s", wrong)
	}
	known, allowed := r.in.Commands.Allows(args)
	if !known {
		ls.RaiseError("Invalid command passed to redis.acl_check_cmd()")
	}
	ls.Push(glua.LBool(allowed))
	return 1
}

func (r *run) answer(ls *glua.LState) glua.LValue {
	args, wrong := r.words(ls)
	if wrong != "" {
		return (&decoder{run: r}).with("err", glua.LString("ERR "+wrong))
	}
	r.spend(ls, stepsOfCommand)
	r.ends = r.ends.Add(timeOfCommand)
	b, err := r.in.Commands.Call(args, r.resp3)
	if err != nil {
		r.end(err)
		r.check(ls)
	}
	return (&decoder{run: r, b: b}).value()
}

// commandArgs converts the Lua arguments to the arguments of a Redis command. If they are invalid, it returns
// an error message instead.
func (r *run) words(ls *glua.LState) (args [][]byte, wrong string) {
	if ls.GetTop() == 0 {
		return nil, "Please specify at least one argument for this redis lib call"
	}
	args = make([][]byte, ls.GetTop())
	for i := range args {
		switch v := ls.Get(i + 1).(type) {
		case glua.LString:
			r.take(ls, len(v)) // charge before copying: every argument may be the same long string
			args[i] = []byte(v)
		case glua.LNumber:
			args[i] = []byte(formatNumber(float64(v), 17))
			r.take(ls, len(args[i]))
		default:
			return nil, "Lua redis lib command arguments must be strings or integers"
		}
	}
	return args, ""
}

const (
	// stepsPerCommand is the number of instructions that are charged for each Redis command.
	stepsOfCommand = 20
	// timePerCommand is the amount by which each Redis command extends the time limit, so that a script can
	// change 100,000 items one by one.
	timeOfCommand = 10 * time.Microsecond
)

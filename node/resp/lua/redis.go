package lua

import (
	"time"

	glua "github.com/yuin/gopher-lua"
)

// redisLibrary builds the redis library, through which scripts run commands.
func redisLibrary(r *execution) *glua.LTable {
	t := r.newLibrary(map[string]libFunction{
		"call":  func(r *execution, ls *glua.LState) int { return r.callCommand(ls, true) },
		"pcall": func(r *execution, ls *glua.LState) int { return r.callCommand(ls, false) },
		"error_reply": func(r *execution, ls *glua.LState) int {
			message := withErrorCode(r.checkString(ls, 1))
			r.chargeBytes(ls, len(message))
			ls.Push((&replyDecoder{execution: r}).wrapInTable("err", glua.LString(message)))
			return 1
		},
		"status_reply": func(r *execution, ls *glua.LState) int {
			ls.Push((&replyDecoder{execution: r}).wrapInTable("ok", glua.LString(r.checkString(ls, 1))))
			return 1
		},
		"sha1hex": func(r *execution, ls *glua.LState) int {
			s := r.checkString(ls, 1)
			r.chargeSteps(ls, len(s)/8)
			ls.Push(glua.LString(SHA(s)))
			return 1
		},
		"setresp":            setResp,
		"acl_check_cmd":      checkCommand,
		"breakpoint":         func(_ *execution, ls *glua.LState) int { ls.Push(glua.LFalse); return 1 }, // there is no script debugger
		"debug":              func(*execution, *glua.LState) int { return 0 },
		"log":                func(*execution, *glua.LState) int { return 0 },
		"set_repl":           func(*execution, *glua.LState) int { return 0 },
		"replicate_commands": func(_ *execution, ls *glua.LState) int { ls.Push(glua.LTrue); return 1 },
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

func setResp(r *execution, ls *glua.LState) int {
	n := checkInt(ls, 1)
	if n != 2 && n != 3 {
		ls.RaiseError("RESP version must be 2 or 3.")
	}
	r.resp3 = n == 3
	return 0
}

// callCommand implements redis.call and redis.pcall. If the command fails, it raises the error if raise is
// set, and otherwise returns the error to the script.
func (r *execution) callCommand(ls *glua.LState, raise bool) int {
	reply := r.executeCommand(ls)
	if t, ok := reply.(*glua.LTable); ok && raise {
		if _, failed := t.RawGetString("err").(glua.LString); failed {
			ls.Error(t, 1)
		}
	}
	ls.Push(reply)
	return 1
}

// checkCommand implements redis.acl_check_cmd, which reports whether the script may call a command.
func checkCommand(r *execution, ls *glua.LState) int {
	args, problem := r.commandArgs(ls)
	if problem != "" {
		ls.RaiseError("%s", problem)
	}
	known, allowed := r.in.Commands.Allows(args)
	if !known {
		ls.RaiseError("Invalid command passed to redis.acl_check_cmd()")
	}
	ls.Push(glua.LBool(allowed))
	return 1
}

func (r *execution) executeCommand(ls *glua.LState) glua.LValue {
	args, problem := r.commandArgs(ls)
	if problem != "" {
		return (&replyDecoder{execution: r}).wrapInTable("err", glua.LString("ERR "+problem))
	}
	r.chargeSteps(ls, stepsPerCommand)
	r.deadline = r.deadline.Add(timePerCommand)
	b, err := r.in.Commands.Call(args, r.resp3)
	if err != nil {
		r.abort(err)
		r.raiseIfAborted(ls)
	}
	return (&replyDecoder{execution: r, b: b}).readValue()
}

// commandArgs converts the Lua arguments to the arguments of a Redis command. If they are invalid, it returns
// an error message instead.
func (r *execution) commandArgs(ls *glua.LState) (args [][]byte, problem string) {
	if ls.GetTop() == 0 {
		return nil, "Please specify at least one argument for this redis lib call"
	}
	args = make([][]byte, ls.GetTop())
	for i := range args {
		switch v := ls.Get(i + 1).(type) {
		case glua.LString:
			r.chargeBytes(ls, len(v)) // charge before copying: every argument may be the same long string
			args[i] = []byte(v)
		case glua.LNumber:
			args[i] = []byte(formatNumber(float64(v), 17))
			r.chargeBytes(ls, len(args[i]))
		default:
			return nil, "Lua redis lib command arguments must be strings or integers"
		}
	}
	return args, ""
}

const (
	// stepsPerCommand is the number of instructions that are charged for each Redis command.
	stepsPerCommand = 20
	// timePerCommand is the amount by which each Redis command extends the time limit, so that a script can
	// change 100,000 items one by one.
	timePerCommand = 10 * time.Microsecond
)

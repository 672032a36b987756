-- Builds a script's globals, runs it, and returns its reply as RESP, or nil if memory ran out.
-- A script reaches only what is listed here: no files, no clock, no Python objects and no bytecode.
local call, seed, source, digest, client_resp3, KEYS, ARGV = ...
local format, gsub, find, sub, concat = string.format, string.gsub, string.find, string.sub, table.concat
local DEPTH_MAX = 100
local HEAP_KIB_MAX = 160 * 1024

local function line(prefix, text) return prefix .. gsub(text, '[\r\n]', ' ') .. '\r\n' end

if source:byte() == 27 then return line('-', 'ERR Error compiling script: it is bytecode') end
local script, problem = loadstring((gsub(source, '^#![^\n]*', '')), '@user_script')
if not script then return line('-', 'ERR Error compiling script (new function): ' .. problem) end
if not digest then return '+OK\r\n' end

local function checked(ok, ...)
    if not ok then error((...), 0) end
    return ...
end
local function python(...)
    -- Running out of memory during a call of Python can deadlock, so leave some.
    if gcinfo() > HEAP_KIB_MAX and collectgarbage() and gcinfo() > HEAP_KIB_MAX then os.exit(1) end
    return checked(call(...))
end

local function field(value, name, kind)
    if type(value) == 'table' and type(rawget(value, name)) == kind then return rawget(value, name) end
end

-- The `redis` table.

local resp3 = false
local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = '7.0.15', REDIS_VERSION_NUM = 0x07000f,
}

local function expect(condition, text)
    if not condition then error({err = 'ERR ' .. text}) end
end

local function command(...)
    local words, count = {...}, select('#', ...)
    if count == 0 then return {err = 'ERR Please specify at least one argument for this redis lib call'} end
    for i = 1, count do
        if type(words[i]) == 'number' then
            words[i] = format('%.17g', words[i])
        elseif type(words[i]) ~= 'string' then
            return {err = 'ERR Lua redis lib command arguments must be strings or integers'}
        end
    end
    return python('command', resp3, words)
end

redis.pcall = command
function redis.call(...)
    local reply = command(...)
    if field(reply, 'err', 'string') then error(reply) end
    return reply
end
function redis.sha1hex(...)
    expect(select('#', ...) == 1, 'wrong number of arguments')
    local text = ...
    return python('sha1', (type(text) == 'string' or type(text) == 'number') and tostring(text) or '')
end
function redis.status_reply(text, extra)
    if type(text) ~= 'string' or extra then return {err = 'ERR wrong number or type of arguments'} end
    return {ok = text}
end
function redis.error_reply(text, extra)
    if type(text) ~= 'string' or extra then return {err = 'ERR wrong number or type of arguments'} end
    text = gsub(gsub(text, '^-', ''), '[\r\n]+$', '')
    return {err = find(text, ' ') and text or 'ERR ' .. text}
end
function redis.setresp(version)
    expect(version, 'redis.setresp() requires one argument.')
    expect(tonumber(version) == 2 or tonumber(version) == 3, 'RESP version must be 2 or 3.')
    resp3 = tonumber(version) == 3
end
function redis.log(level, ...)
    expect(select('#', ...) > 0, 'redis.log() requires two arguments or more.')
    expect(tonumber(level), 'First argument must be a number (log level).')
    expect(tonumber(level) >= 0 and tonumber(level) < 4, 'Invalid debug level.')
end
function redis.set_repl(flags)
    expect(tonumber(flags) and tonumber(flags) >= 0 and tonumber(flags) < 4, 'Invalid replication flags.')
end
function redis.replicate_commands() return true end

-- Globals.

string.dump = nil
math.randomseed(seed)
local globals = {}
local known = {_G = globals, redis = redis, KEYS = KEYS, ARGV = ARGV}
for _, name in ipairs{
    '_VERSION', 'assert', 'collectgarbage', 'coroutine', 'error', 'getmetatable', 'ipairs', 'math', 'next',
    'pairs', 'rawequal', 'rawget', 'rawset', 'select', 'setmetatable', 'string', 'table', 'tonumber',
    'tostring', 'type', 'unpack', 'xpcall',
} do
    known[name] = _G[name]
end

local function unwrapped(ok, ...)
    if not ok and field(..., 'err', 'string') then return false, rawget(..., 'err') end
    return ok, ...
end
function known.pcall(...) return unwrapped(pcall(...)) end

local LIBRARIES = {bit = true, cjson = true, cmsgpack = true, struct = true}
setmetatable(globals, {
    __index = function(_, name)
        if known[name] == nil and LIBRARIES[name] then loadstring(python('bytecode', 'libraries'))(python, known) end
        if known[name] == nil then
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end
        return known[name]
    end,
    __newindex = function() error('Attempt to modify a readonly table', 2) end,
    __metatable = false,
})

-- The reply. Tables are read without their metamethods, so no code of the script runs here.

local parts = {}
local NIL = client_resp3 and '_\r\n' or '$-1\r\n'
local function bulk(text, prefix) return (prefix or '$') .. #text .. '\r\n' .. text .. '\r\n' end

local function scalar(value)
    local kind = type(value)
    if kind == 'string' then return bulk(value) end
    if kind == 'number' then
        return value > -2^63 and value < 2^63 and format(':%d\r\n', value) or ':-9223372036854775808\r\n'
    end
    if kind == 'boolean' and resp3 and client_resp3 then return value and '#t\r\n' or '#f\r\n' end
    if kind == 'boolean' then return value and ':1\r\n' or resp3 and ':0\r\n' or NIL end
    if kind ~= 'table' then return NIL end
    if field(value, 'err', 'string') then return line('-', value.err) end
    if field(value, 'ok', 'string') then return line('+', value.ok) end
    if field(value, 'double', 'number') then
        local text = format('%.17g', value.double)
        return client_resp3 and line(',', text) or bulk(text)
    end
    if field(value, 'big_number', 'string') then
        return client_resp3 and line('(', value.big_number) or bulk((gsub(value.big_number, '[\r\n]', ' ')))
    end
    local text = field(value, 'verbatim_string', 'table')
    if field(text, 'format', 'string') and field(text, 'string', 'string') then
        return client_resp3 and bulk(sub(text.format .. '   ', 1, 3) .. ':' .. text.string, '=') or bulk(text.string)
    end
end

local function write(value, depth)
    local at, count = #parts + 1, 0
    parts[at] = scalar(value) or depth > DEPTH_MAX and '-ERR the script returns tables that are too deep\r\n'
    if parts[at] then return end
    local map, set = field(value, 'map', 'table'), field(value, 'set', 'table')
    if map or set then
        for key, each in next, map or set do
            count = count + 1
            write(key, depth + 1)
            if map then write(each, depth + 1) end
        end
    else
        while rawget(value, count + 1) ~= nil do
            count = count + 1
            write(rawget(value, count), depth + 1)
        end
    end
    local prefix = client_resp3 and (map and '%' or set and '~') or '*'
    parts[at] = prefix .. (map and not client_resp3 and 2 * count or count) .. '\r\n'
end

local function describe(thrown)
    local text = field(thrown, 'err', 'string') or 'ERR ' .. (type(thrown) == 'table' and 'unknown error' or tostring(thrown))
    local number = 1
    for level = 2, 20 do
        local frame = debug.getinfo(level, 'Sl')
        if frame and frame.source == '@user_script' then
            number = frame.currentline
            break
        end
    end
    return {err = text .. ' script: ' .. digest .. ', on @user_script:' .. number .. '.'}
end

local ok, result = xpcall(setfenv(script, globals), describe)
if not ok and type(result) ~= 'table' then return end  -- Lua skips the handler when memory runs out
write(result, 0)
return concat(parts)

-- Adds bit, cjson, cmsgpack and struct to a script's globals. libraries.py implements them.
local python, globals = ...

for library, names in pairs{
    bit = 'arshift band bnot bor bswap bxor lshift rol ror rshift tobit tohex',
    cmsgpack = 'pack unpack unpack_limit unpack_one',
    struct = 'pack size unpack',
} do
    globals[library] = {}
    for name in names:gmatch('%S+') do
        globals[library][name] = function(...) return python(library .. '.' .. name, ...) end
    end
end

local null = newproxy()
local function new_cjson()
    local cjson = {null = null, new = new_cjson}
    local settings = {
        decode_invalid_numbers = {true},
        decode_max_depth = {1000},
        encode_invalid_numbers = {false},
        encode_keep_buffer = {true},
        encode_max_depth = {1000},
        encode_number_precision = {14},
        encode_sparse_array = {false, 2, 10},
    }
    for name, values in pairs(settings) do
        cjson[name] = function(...)
            for i, value in pairs{...} do values[i] = value ~= 'off' and value end
            return unpack(values)
        end
    end
    function cjson.encode(...) return python('cjson.encode', settings, ...) end
    function cjson.decode(...) return python('cjson.decode', settings, null, ...) end
    return cjson
end
globals.cjson = new_cjson()

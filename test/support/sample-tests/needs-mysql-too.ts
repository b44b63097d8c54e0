import './needs-mysql';
